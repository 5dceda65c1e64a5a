"""Runs `keepstep port-forward`, and a job with a web server."""

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from tests.cluster.conftest import KEEPSTEP, Job, Server, wait_for

SECRET = "a-very-secret-value"
SMALL_JOB = {"project": "vision", "framework": "plain", "checkpoint": {}, "resources": {"nodes": 1}}


def client_env(site: Server, token: str) -> dict[str, str]:
    return os.environ | {"KEEPSTEP_SERVER": str(site.http.base_url), "KEEPSTEP_TOKEN": token}


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def forwarding(job: Job, port: int, env: dict[str, str], errors: Path) -> Iterator[str]:
    """Yield the local URL."""
    command = ["env", "--default-signal=INT", KEEPSTEP, "port-forward", job.id, f"0:{port}", "--json"]
    with errors.open("a") as log, subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=log) as client:
        try:
            yield f"http://{json.loads(client.stdout.readline())['address']}"
        finally:
            client.send_signal(signal.SIGINT)
            print(errors.read_text())
    assert "Traceback" not in errors.read_text()


def fetch(url: str) -> bytes | None:
    with suppress(httpx.TransportError):
        return httpx.get(url, trust_env=False, verify=False, timeout=60).content
    return None


def serve_files(site: Server, port: int) -> Job:
    files = {"page": SECRET, "large": os.urandom(300_000).hex()}
    job = site.submit(files, command=["python", "-m", "http.server", str(port)], secrets={"KEY": SECRET}, **SMALL_JOB)
    wait_for("the job's server", lambda: fetch(f"http://127.0.0.1:{port}/page"))
    return job
