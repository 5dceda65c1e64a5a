"""``make audit`` fails for a dependency with a known vulnerability, and says so if it cannot ask."""

from __future__ import annotations

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
FOUND = {
    "id": "TEST-1",
    "summary": "found by a test",
    "affected": [
        {"package": {"name": "requests", "ecosystem": "PyPI"}, "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}]}]}
    ],
}


@contextmanager
def database(*vulnerable: str) -> Iterator[str]:
    """Address of an OSV database in which every version of these packages is vulnerable."""

    class Answers(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            known = asked["package"]["name"] in vulnerable or asked["version"] == "2.19.0"
            body = json.dumps({"vulns": [FOUND]} if known else {}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/v1/query"
        server.shutdown()


def audit(address: str) -> tuple[int, str]:
    done = subprocess.run(["make", "-o", ".venv/.all", "audit", f"OSV={address}"], cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.exhaustive
@pytest.mark.skipif(not (ROOT / ".venv/bin/pip-audit").exists(), reason="make runs in .venv, which is not there")
def test_audit() -> None:
    with database("requests") as address:
        code, said = audit(address)
        assert code != 0
        assert "TEST-1" in said
    with database() as address:
        assert audit(address)[0] == 0
    code, said = audit(address)
    assert (code, "audit: SKIPPED, no answer from" in said) == (0, True)
