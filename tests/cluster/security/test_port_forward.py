"""`keepstep port-forward`, from the command line to a server in a real job."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest
from playwright.sync_api import expect

from tests.browser import browser
from tests.cluster.conftest import KEEPSTEP, Job, Server, agent_of, kill, running_for_users, wait_for
from tests.proxy import PATH, needs_nginx, nginx
from tests.users import needs_root

pytestmark = [pytest.mark.cluster, pytest.mark.slow, needs_root]
SECRET = "a-very-secret-value"
SMALL = {"project": "vision", "framework": "plain", "checkpoint": {}, "resources": {"nodes": 1}}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running_for_users(tmp_path_factory.mktemp("isolated")) as server:
        yield server


@pytest.fixture(scope="module")
def ann(site: Server) -> dict[str, str]:
    """The variables of a submitter in the project vision."""
    return os.environ | {"KEEPSTEP_SERVER": str(site.http.base_url), "KEEPSTEP_TOKEN": site.add_submitter("ann", "vision")}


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
    job = site.submit(files, command=["python", "-m", "http.server", str(port)], secrets={"KEY": SECRET}, **SMALL)
    wait_for("the job's server", lambda: fetch(f"http://127.0.0.1:{port}/page"))
    return job


def test_only_its_project_reaches_a_job_and_only_its_own_ports(site: Server, ann: dict[str, str], tmp_path: Path) -> None:
    job = serve_files(site, port := free_port())
    with forwarding(job, port, ann, tmp_path / "errors") as url, ThreadPoolExecutor(12) as pool:
        assert fetch(f"{url}/page") == SECRET.encode()
        assert set(pool.map(fetch, [f"{url}/large"] * 12)) == {(job.home / "work/large").read_bytes()}
    text = f"ann forwarded port {port} beside rank 0"
    assert job.messages("Requested") == [text]
    assert [entry["detail"] for entry in site.get("/audit")["items"] if entry["action"] == "JobExec"] == [text]

    agent = agent_of(job.pid(0))
    agent_ports = {one.laddr.port for one in agent.net_connections("tcp") if one.status == psutil.CONN_LISTEN}
    assert len(agent_ports) >= 2  # for Ray, and for other agents
    for foreign in (site.http.base_url.port, *agent_ports):
        with forwarding(job, foreign, ann, errors := tmp_path / f"errors-{foreign}") as url:
            assert fetch(url) is None
        assert "a process outside the job" in errors.read_text()

    viewer = site.post("/users", {"name": "vic", "role": "viewer", "projects": ["vision"]}).json()["token"]
    for token, status in ((viewer, 403), (site.add_submitter("bob", "speech"), 404)):
        command = [KEEPSTEP, "port-forward", job.id, f"0:{port}", "--json"]
        refused = subprocess.run(command, env=ann | {"KEEPSTEP_TOKEN": token}, capture_output=True, timeout=60, check=False)
        assert json.loads(refused.stderr)["status"] == status
    site.post(f"/jobs/{job.id}/cancel", {"force": True})


@pytest.mark.exhaustive
def test_new_connections_follow_the_job(site: Server, ann: dict[str, str], tmp_path: Path) -> None:
    job = serve_files(site, port := free_port())
    with forwarding(job, port, ann, tmp_path / "errors") as url:
        assert fetch(f"{url}/page")
        kill(job.pid(0))
        wait_for("the new rank", lambda: job.items("incidents") and fetch(f"{url}/page"), 60)
        node = job.items("ranks")[-1]["node_name"]
        site.post(f"/nodes/{node}/drain", {"reason": "a test"}).raise_for_status()
        wait_for("the other node", lambda: any(rank["node_name"] != node for rank in job.items("ranks")) and fetch(f"{url}/page"), 90)
    assert len(job.messages("Requested", "forwarded")) == 2
    site.reset()


@pytest.mark.exhaustive
@needs_nginx
def test_jupyter_runs_a_cell_through_the_proxy(site: Server, ann: dict[str, str], tmp_path: Path) -> None:
    cell = {"cell_type": "code", "id": "a", "metadata": {}, "outputs": [], "execution_count": None}
    cell["source"] = "import os; print(6 * 7, os.environ['KEEPSTEP_JOB_ID'])"
    kernel = {"name": "python3", "display_name": "Python 3"}
    notebook = json.dumps({"cells": [cell], "metadata": {"kernelspec": kernel}, "nbformat": 4, "nbformat_minor": 5})
    command = ["jupyter", "lab", "--no-browser", f"--port={(port := free_port())}"]
    runtime = {"packages": ["jupyterlab>=4,<5"]}
    job = site.submit({"a.ipynb": notebook}, command=command, runtime=runtime, secrets={"JUPYTER_TOKEN": SECRET}, **SMALL)
    wait_for("Jupyter", lambda: fetch(f"http://127.0.0.1:{port}/api") or job.get()["state"] == "FAILED", 300)
    assert job.get()["state"] == "RUNNING", job.get()["message"]
    with nginx(tmp_path, site.http.base_url.port, PATH) as proxy:
        env = ann | {"KEEPSTEP_SERVER": proxy, "SSL_CERT_FILE": os.environ["SSL_CERT_FILE"]}
        with forwarding(job, port, env, tmp_path / "errors") as url, browser(url) as page:
            page.goto(f"/lab/tree/a.ipynb?token={SECRET}")
            expect(page.locator("#jp-main-statusbar")).to_contain_text("Idle")
            page.locator(".jp-Cell .cm-content").click()
            page.keyboard.press("Shift+Enter")
            expect(page.locator(".jp-OutputArea-output")).to_contain_text(f"42 {job.id}")
            page.screenshot(path=tmp_path / "jupyter.png")
    site.post(f"/jobs/{job.id}/cancel", {"force": True})
