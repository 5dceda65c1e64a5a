"""`keepstep port-forward`, from the command line to a server in a real job. `test_isolation.py` checks its limits."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.browser import browser
from tests.cluster.conftest import Server, kill, running_multiuser_server, wait_for
from tests.cluster.forwarding import SECRET, SMALL_JOB, client_env, fetch, forwarding, free_port, serve_files
from tests.proxy import PATH, needs_nginx, nginx
from tests.users import needs_root

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, needs_root]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running_multiuser_server(tmp_path_factory.mktemp("isolated")) as server:
        yield server


@pytest.fixture(scope="module")
def submitter_env(site: Server) -> dict[str, str]:
    """The variables of a submitter in the project vision."""
    return client_env(site, site.add_submitter("ann", "vision"))


def test_new_connections_follow_the_job(site: Server, submitter_env: dict[str, str], tmp_path: Path) -> None:
    job = serve_files(site, port := free_port())
    with forwarding(job, port, submitter_env, tmp_path / "errors") as url:
        assert fetch(f"{url}/page")
        kill(job.pid(0))
        wait_for("the new rank", lambda: job.items("incidents") and fetch(f"{url}/page"), 60)
        node = job.items("ranks")[-1]["node_name"]
        site.post(f"/nodes/{node}/drain", {"reason": "a test"}).raise_for_status()
        wait_for("the other node", lambda: any(rank["node_name"] != node for rank in job.items("ranks")) and fetch(f"{url}/page"), 90)
    assert len(job.messages("Requested", "forwarded")) == 2
    site.reset()


@needs_nginx
def test_jupyter_runs_a_cell_through_the_proxy(site: Server, submitter_env: dict[str, str], tmp_path: Path) -> None:
    cell = {"cell_type": "code", "id": "a", "metadata": {}, "outputs": [], "execution_count": None}
    cell["source"] = "import os; print(6 * 7, os.environ['KEEPSTEP_JOB_ID'])"
    kernel = {"name": "python3", "display_name": "Python 3"}
    notebook = json.dumps({"cells": [cell], "metadata": {"kernelspec": kernel}, "nbformat": 4, "nbformat_minor": 5})
    command = ["jupyter", "lab", "--no-browser", f"--port={(port := free_port())}"]
    runtime = {"packages": ["jupyterlab>=4,<5"]}
    job = site.submit({"a.ipynb": notebook}, command=command, runtime=runtime, secrets={"JUPYTER_TOKEN": SECRET}, **SMALL_JOB)
    wait_for("Jupyter", lambda: fetch(f"http://127.0.0.1:{port}/api") or job.get()["state"] == "FAILED", 300)
    assert job.get()["state"] == "RUNNING", job.get()["message"]
    with nginx(tmp_path, site.http.base_url.port, PATH) as proxy:
        env = submitter_env | {"KEEPSTEP_SERVER": proxy, "SSL_CERT_FILE": os.environ["SSL_CERT_FILE"]}
        with forwarding(job, port, env, tmp_path / "errors") as url, browser(url) as page:
            page.goto(f"/lab/tree/a.ipynb?token={SECRET}")
            expect(page.locator("#jp-main-statusbar")).to_contain_text("Idle")
            page.locator(".jp-Cell .cm-content").click()
            page.keyboard.press("Shift+Enter")
            expect(page.locator(".jp-OutputArea-output")).to_contain_text(f"42 {job.id}")
            page.screenshot(path=tmp_path / "jupyter.png")
    site.post(f"/jobs/{job.id}/cancel", {"force": True})
