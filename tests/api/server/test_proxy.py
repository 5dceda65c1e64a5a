"""The nginx configuration of the documentation in front of a server, with nothing changed but ports and files."""

from __future__ import annotations

import os
import re
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from keepstep.client import Client
from tests.api.conftest import TOKEN, Running

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
HOST = "127.0.0.2"  # for 127.0.0.1 the client reads no certificates from the environment
GUIDE = Path(__file__).parents[3] / "docs" / "how-to/security.md"
AROUND = "{user} daemon off; pid nginx.pid; error_log stderr; events {{}} http {{ access_log off; {temporary} {server} }}"
TEMPORARY = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))


@pytest.fixture
def proxy(server: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Its address."""
    certificate, key = tmp_path / "keepstep.pem", tmp_path / "keepstep.key"
    subject = ["-subj", "/CN=keepstep", "-addext", f"subjectAltName=IP:{HOST}"]
    made = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", *subject, "-keyout", key, "-out", certificate]
    subprocess.run(made, check=True, capture_output=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with socket.socket() as free:
        free.bind((HOST, 0))
        port = free.getsockname()[1]
    (text,) = re.findall(r"```nginx\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    for known, here in {"443": f"{HOST}:{port}", "/etc/ssl": str(tmp_path), "127.0.0.1:8765": f"127.0.0.1:{server.port}"}.items():
        assert known in text
        text = text.replace(known, here)
    user = "user root;" if os.geteuid() == 0 else ""  # who may enter this folder
    (tmp_path / "nginx.conf").write_text(AROUND.format(user=user, temporary=TEMPORARY, server=text))
    with subprocess.Popen([str(NGINX), "-p", tmp_path, "-c", tmp_path / "nginx.conf"]) as running:
        while socket.socket().connect_ex((HOST, port)):
            assert running.poll() is None
            time.sleep(0.05)
        yield f"https://{HOST}:{port}"
        running.terminate()


@pytest.mark.slow
@pytest.mark.skipif(NGINX is None, reason="nginx is not installed; run .ci/install-programs")
def test_the_guide_s_proxy(trusted_proxy: None, server: Running, proxy: str, caplog: pytest.LogCaptureFixture) -> None:
    context = ssl.create_default_context()
    client = Client(proxy, TOKEN)
    job = client.submit(server.spec(command=["true", "x" * 100_000]))["id"]
    folder = Path(server.control.services.layout.jobs) / job / "logs" / "a1" / "g0"
    folder.mkdir(parents=True)
    log = folder / "rank-0.log"
    log.write_text("first\n")
    events = (event for event in client.follow_logs(job) if event.kind == "log")
    assert next(events).data["text"] == "first\n"
    log.open("a").write("second\n")
    assert next(events).data["text"] == "second\n"  # while the stream goes on
    client.close()
    with httpx.Client(base_url=proxy, transport=httpx.HTTPTransport(verify=context, local_address="127.0.0.3")) as other:
        large = other.put(f"/api/v1/bundles/{'0' * 64}", content=bytes(5_000_000), headers={"Authorization": f"Bearer {TOKEN}"})
        assert large.json()["code"] == "bad_bundle"
        assert other.get("/api/v1/jobs", headers={"Authorization": "Bearer wrong", "X-Forwarded-For": "1.2.3.4"}).status_code == 401
    assert "from 127.0.0.3" in caplog.text
