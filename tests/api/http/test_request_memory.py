"""No request needs more than 20 times its size plus 50 MB of the server's memory. Run with -s to see the figures."""

from __future__ import annotations

import gzip
import io
import json
import re
import string
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice, product
from pathlib import Path
from typing import Any

import httpx
import pytest

from api.security.permissions import TABLE
from keepstep.client.transfer.upload_manifest import make_upload_id
from tests.api.conftest import TOKEN

pytestmark = pytest.mark.slow
MB = 10**6
WIDE = "\U0001f600"  # makes Python use 4 bytes for each character of its string
SPEC = {"name": "a", "framework": "plain", "command": ["true"]}
PLAN = "/api/v1/jobs/plan"


@dataclass(frozen=True)
class MeasuredServer:
    process: subprocess.Popen[str]
    http: httpx.Client

    def send(self, method: str, path: str, **options: Any) -> httpx.Response:
        """Return the answer. Fail if the request needs too much memory."""
        request = self.http.build_request(method, path, **options)
        size = len(request.read()) + len(request.url.raw_path)
        self._read_growth()
        answer = self.http.send(request)
        used = self._read_growth()
        allowed = 20 * size + 50 * MB
        print(f"\n{method} {path[:40]} {answer.status_code}: {size / MB:.3f} MB took {used / MB:.0f} of {allowed / MB:.0f} MB")
        assert used <= allowed
        assert answer.status_code < 500
        return answer

    def _read_growth(self) -> int:
        assert self.process.stdout is not None
        print(file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory, upgraded: Path) -> Iterator[MeasuredServer]:
    """Has a cancelled job named `a`."""
    program = [sys.executable, "-m", "tests.api.http.measured_server", str(tmp_path_factory.mktemp("measured")), str(upgraded)]
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[3]) as process:
        assert process.stdout is not None
        address = process.stdout.readline().strip()
        headers = {"Authorization": f"Bearer {TOKEN}"}
        with httpx.Client(base_url=address, headers=headers, trust_env=False, verify=False, timeout=300) as http:
            yield MeasuredServer(process, http)


def encode(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def make_manifest(paths: Iterable[str]) -> bytes:
    return encode({"files": dict.fromkeys(paths, 0), "part_bytes": 1, "parts": []})


def make_short_names(count: int) -> Iterator[str]:
    return map("".join, islice(product(string.ascii_letters, repeat=4), count))


MANIFESTS: dict[str, tuple[int, Callable[[], bytes]]] = {
    "one deep path": (422, lambda: make_manifest(["a/" * 12_000 + "f"])),
    "many deep paths": (200, lambda: make_manifest(f"{number}/" + "a/" * 2000 + "f" for number in range(20))),
    "empty objects": (422, lambda: b'{"files":[' + b"{}," * (10 * MB) + b"{}]}"),
    "nested lists": (422, lambda: b'{"parts":[' + b"[[[[[[[[]]]]]]]]," * 300_000 + b"0]}"),
    "escapes": (422, lambda: make_manifest([WIDE + "\n" * (3 * MB)])),
    "short names": (200, lambda: make_manifest(make_short_names(350_000))),
    "many parts": (200, lambda: encode({"files": {"a": 10**5}, "part_bytes": 1, "parts": [f"{n:032x}" for n in range(10**5)]})),
}


@pytest.mark.parametrize("kind", MANIFESTS)
def test_upload_manifests(measured: MeasuredServer, kind: str) -> None:
    status, make = MANIFESTS[kind]
    manifest = make()
    assert measured.send("PUT", f"/api/v1/uploads/{make_upload_id('a', manifest)}", content=manifest).status_code == status


LONG_VALUE = {"parameters": {"A": ["x" * 1000]}}
BAD_FIELDS: dict[str, Callable[[], dict[str, Any]]] = {
    "a repeated sweep value": lambda: {"command": ["echo", "$A" * 60_000], "sweep": LONG_VALUE},
    "a repeated sweep value in a shell": lambda: {"command": "echo " + "$A " * 40_000 + "| cat", "sweep": LONG_VALUE},
    "a repeated blank value": lambda: {"command": ["echo", "$A" * 60_000], "sweep": {"parameters": {"A": ["", " " * 1000, "x"]}}},
    "a huge grid": lambda: {"sweep": {"parameters": {f"A{n}": {"range": [0, 1e15]} for n in range(32)}}},
    "many large members": lambda: {"env": {"B": "x" * 100_000}, "sweep": {"parameters": {"A": {"range": [1, 1000]}}, "max_parallel": 1000}},
    "a command of many words": lambda: {"command": "\u0100 " * 330_000},
    "a long unknown field": lambda: {WIDE + "x" * MB: 1},
    "a field of many different letters": lambda: {"".join(map(chr, range(0x10000, 0x4D000))): 1},
    "errors below a long name": lambda: {"inputs": {"x" * 100_000: dict.fromkeys(make_short_names(4000), 1)}},
    "errors in another job": lambda: {"study": {"kind": "compare", "others": [{"x" * 100_000: [float("nan")] * 4000}]}},
    "errors in a list": lambda: {"after": [{WIDE * 100: 1}] * 2400},
}


@pytest.mark.parametrize("kind", BAD_FIELDS)
def test_job_specs(measured: MeasuredServer, kind: str) -> None:
    fields = BAD_FIELDS[kind]()
    assert measured.send("POST", PLAN, content=encode(SPEC | fields)).status_code == 422
    assert measured.send("POST", "/api/v1/jobs/a/retry", content=encode({"set": fields})).status_code == 422


LARGE_FIELDS = {"command": ["echo", WIDE + "x" * 120_000], "env": {f"A{n}": WIDE + "x" * 110 for n in range(990)}}
STUDIES = [
    {"kind": "scaling", "nodes": [*range(1, 9)], "repeats": 10},
    {"kind": "compare", "others": [SPEC | LARGE_FIELDS | {"name": name} for name in "bcd"], "repeats": 10, "total_steps": 1000},
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("study", STUDIES, ids=lambda study: study["kind"])
def test_studies_with_many_large_trials(measured: MeasuredServer, study: dict[str, Any]) -> None:
    assert measured.send("POST", PLAN, content=encode(SPEC | LARGE_FIELDS | {"study": study})).status_code == 200


JOB_FILES = {
    "JSON lists": '{"a":[' + "[[[[[[[[]]]]]]]]," * 60_000 + "0]}",
    "aliases of aliases": "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(12)),
    "aliases of a long text": f"a: &a {'x' * 50_000}\ncommand: [{'*a,' * 3000}]",
    "aliases of duplicates": f"a: &a {{{''.join(f'{n}: 1, {n}: 1, ' for n in range(100))}}}\n{WIDE * 280}: [{'*a,' * 240}]",
    "a long tag prefix": f"%TAG !a! {'x' * 50_000}\n---\n[{'!a!b c,' * 4000}]",
}


@pytest.mark.parametrize("kind", JOB_FILES)
def test_job_files(measured: MeasuredServer, kind: str) -> None:
    text = JOB_FILES[kind]
    assert measured.send("POST", PLAN, content=text, headers={"Content-Type": "application/yaml"}).status_code == 422
    assert measured.send("POST", "/submit", files={"spec": (None, text)}).status_code == 422


def test_every_route_with_a_body(measured: MeasuredServer) -> None:
    nested = JOB_FILES["JSON lists"]
    for route in TABLE:
        method, template = route.split()
        if method in ("POST", "PUT"):
            measured.send(method, "/api/v1" + re.sub(r"\{\w+\}", "a", template), content=nested)


FORMS = {"escapes": "%41" * 349_000, "broken escapes": "%" * MB, "markup": WIDE + '"' * MB, "mixed scripts": "%\u0100" * 349_000}


@pytest.mark.parametrize("kind", FORMS)
def test_forms_of_pages(measured: MeasuredServer, kind: str) -> None:
    assert measured.send("POST", "/submit", content=f"stage=edit&spec={FORMS[kind]}").status_code == 200


def test_multipart_forms(measured: MeasuredServer) -> None:
    fields = dict.fromkeys(("spec", "bundle", "step"), (None, FORMS["markup"]))
    measured.send("POST", "/jobs/a/retry", files=fields | {"stage": (None, "edit")})
    for part in (b"a:b\r\n" * MB, b"Content-Disposition: form-data" + b";a" * MB + b"\r\n"):
        form = b"--x\r\n" + part + b"\r\n\r\n--x--\r\n"
        assert measured.send("POST", PLAN, content=form, headers={"Content-Type": "multipart/form-data; boundary=x"}).status_code == 400


def pack_tar(names: Iterable[str]) -> bytes:
    return gzip.compress(b"".join(tarfile.TarInfo(name).tobuf(tarfile.GNU_FORMAT) for name in names) + bytes(1024), 6)


@pytest.mark.parametrize(
    ("count", "length", "status"),
    [
        (8000, 1000, 422),
        pytest.param(5900, 1000, 200, marks=pytest.mark.exhaustive),
        pytest.param(50_000, 80, 200, marks=pytest.mark.exhaustive),
    ],
)
def test_code_with_many_long_names(measured: MeasuredServer, count: int, length: int, status: int) -> None:
    folder = (WIDE + ("x" * 99 + "/") * 10)[: length - 10]
    code = pack_tar(f"{folder}{number}" for number in range(count))
    assert measured.send("POST", PLAN, files={"spec": encode(SPEC), "code": code}).status_code == status


def make_tar_with_huge_header() -> bytes:
    header = tarfile.TarInfo("a")
    header.type = tarfile.GNUTYPE_LONGNAME
    header.size = 60 * MB
    return header.tobuf() + bytes(header.size)


CHECKPOINTS: dict[str, tuple[str, Callable[[], bytes]]] = {
    "a huge header": ("c.tar", make_tar_with_huge_header),
    "many members": ("c.tar", lambda: tarfile.TarInfo(WIDE + "x" * 3000).tobuf() * 5000),
    "a huge manifest": ("c/manifest.json", lambda: b'{"files":[' + b"{}," * (4 * MB) + b"{}]}"),
    "a dense manifest": ("c/manifest.json", lambda: b'{"files":[' + b"[[[[[[[[]]]]]]]]," * 46_000 + b"0]}"),
}


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_compressed_checkpoints_in_code(measured: MeasuredServer, kind: str) -> None:
    name, make = CHECKPOINTS[kind]
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, make())
    bundle = sha256(packed.getvalue()).hexdigest()
    assert measured.send("PUT", f"/api/v1/bundles/{bundle}", content=packed.getvalue()).status_code == 200
    spec = SPEC | {"bundle": bundle, "start_from": {"path": name.partition("/")[0]}}
    assert measured.send("POST", PLAN, json=spec).status_code == 422


@pytest.mark.parametrize(
    "path",
    [
        "/api/v1/usage?from=1970-01-01&to=9999-01-01&group_by=day",
        "/usage?from=1970-01-01&to=9999-01-01",
        "/api/v1/jobs/a/metrics?points=10000&names=" + "ab," * 20_000,
        "/api/v1/jobs/a/files?limit=5000&path=" + "a/" * 2000 + "f",
        "/api/v1/jobs/a/logs/search?limit=1000&text=((a{999}){999}){999}",
        "/api/v1/jobs/" + "a/" * 30_000,
    ],
    ids=lambda path: path[:30],
)
def test_query_parameters(measured: MeasuredServer, path: str) -> None:
    measured.send("GET", path)


def test_a_list_of_large_jobs(measured: MeasuredServer) -> None:
    spec = SPEC | {"name": "large", "left_out": {WIDE + "x" * 500_000: ""}}
    submitted = [measured.http.post("/api/v1/jobs", json=spec).json()["id"] for _ in range(16)]
    listed: list[str] = []
    parameters = {"q": "large"}
    while True:
        page = measured.send("GET", "/api/v1/jobs", params=parameters).json()
        listed += [job["id"] for job in page["items"]]
        if page["next_cursor"] is None:
            break
        parameters["cursor"] = page["next_cursor"]
    assert listed == submitted[::-1]
