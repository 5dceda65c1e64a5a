"""Runs the nginx configuration of the documentation, with nothing changed but ports and files."""

import os
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
HOST = "127.0.0.2"  # for 127.0.0.1 the client reads no certificates from the environment
PATH = "/train"
GUIDE = Path(__file__).parents[1] / "docs" / "how-to/security.md"
AROUND = "{user} daemon off; pid nginx.pid; error_log stderr; events {{}} http {{ access_log off; {temporary} {server} }}"
TEMPORARY = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
needs_nginx = pytest.mark.skipif(NGINX is None, reason="nginx is not installed; run .ci/install-programs")


@contextmanager
def nginx(folder: Path, server_port: int, path: str = "") -> Iterator[str]:
    """Yield the address of KeepStep behind the proxy."""
    certificate, key = folder / "keepstep.pem", folder / "keepstep.key"
    subject = ["-subj", "/CN=keepstep", "-addext", f"subjectAltName=IP:{HOST}"]
    made = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", *subject, "-keyout", key, "-out", certificate]
    subprocess.run(made, check=True, capture_output=True)
    with socket.socket() as free:
        free.bind((HOST, 0))
        port = free.getsockname()[1]
    text, below_a_path = re.findall(r"```nginx\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    if path:
        text = re.sub(r" +location / .*\n.*\n", below_a_path, text)
    for known, here in {"443": f"{HOST}:{port}", "/etc/ssl": str(folder), "127.0.0.1:8765": f"127.0.0.1:{server_port}"}.items():
        assert known in text
        text = text.replace(known, here)
    user = "user root;" if os.geteuid() == 0 else ""  # who may enter this folder
    (folder / "nginx.conf").write_text(AROUND.format(user=user, temporary=TEMPORARY, server=text))
    with subprocess.Popen([str(NGINX), "-p", folder, "-c", folder / "nginx.conf"]) as running, pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(certificate))
        try:
            while socket.socket().connect_ex((HOST, port)):
                assert running.poll() is None
                time.sleep(0.05)
            yield f"https://{HOST}:{port}{path}"
        finally:
            running.terminate()
