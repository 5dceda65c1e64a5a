"""A package index with tiny wheels, on a real port."""

import base64
import hashlib
import io
import threading
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def wheel(name: str, version: str, requires: Sequence[str] = (), padding: bytes = b"", extra: str = "") -> tuple[str, bytes]:
    """Return the name and the content of a wheel whose module has ``VERSION``, and a script that prints it."""
    info, packed = f"{name}-{version}.dist-info", io.BytesIO()
    needs = "".join(f"Requires-Dist: {one}\n" for one in requires)
    with zipfile.ZipFile(packed, "w") as archive:
        for path, text in {
            f"{name}.py": f"VERSION = {version + extra!r}\ndef main():\n    import sys; print(VERSION, sys.prefix)\n",
            f"{name}.data": padding,
            f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}",
            f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            f"{info}/entry_points.txt": f"[console_scripts]\nshow-{name} = {name}:main\n",
            f"{info}/RECORD": "",
        }.items():  # fmt: skip
            archive.writestr(zipfile.ZipInfo(path), text)
    return f"{name}-{version}-py3-none-any.whl", packed.getvalue()


class Index:
    """``login``: "user:password" that it demands. ``status``: of all answers, if set. ``asked``: the paths of all requests."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.asked: list[str] = []
        self.url = self.login = ""
        self.status = 0

    def publish(self, name: str, version: str, requires: Sequence[str] = (), padding: bytes = b"") -> None:
        self.files |= dict([wheel(name, version, requires, padding)])

    def answer(self, path: str, authorization: str) -> tuple[int, bytes]:
        self.asked.append(path)
        if self.status or (self.login and authorization != f"Basic {base64.b64encode(self.login.encode()).decode()}"):
            return self.status or 401, b""
        name = path.strip("/").rpartition("/")[2]
        files = {file: hashlib.sha256(data).hexdigest() for file, data in self.files.items() if file.startswith(f"{name}-")}
        body = self.files.get(name) or "".join(f'<a href="/files/{file}#sha256={sha}">{file}</a>' for file, sha in files.items()).encode()
        return 200 if body else 404, body


@contextmanager
def serving_index() -> Iterator[Index]:
    index = Index()

    class Answers(BaseHTTPRequestHandler):
        def do_HEAD(self) -> bytes:
            status, body = index.answer(self.path, self.headers.get("Authorization", ""))
            self.send_response(status)
            for name, value in {"Content-Length": len(body), "Content-Type": "text/html", "Cache-Control": "no-store"}.items():
                self.send_header(name, str(value))
            self.end_headers()
            return body

        def do_GET(self) -> None:
            self.wfile.write(self.do_HEAD())

        def log_message(self, *_: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        index.url = f"http://127.0.0.1:{server.server_port}/simple"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield index
        server.shutdown()
