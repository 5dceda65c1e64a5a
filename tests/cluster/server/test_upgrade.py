"""The wheels of an older release run a job, and this version takes over. It must end like a job that nothing has disturbed."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme

from tests.cluster.conftest import KEEPSTEP, MONITORS_ON_DEMAND, Job, Server, wait_for
from tests.cluster.moving import curve
from tests.releases.record import HERE, train

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
COMMITS = {"0.1": "955aa0db", "0.2": "9ede6201"}
SLOW = {"STEP_S": "0.4"}  # so that the job outlasts the upgrade
RAY = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "0" * 64, "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}  # the last one: stay on loopback


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> str:
    return install_release("0.1", tmp_path_factory.mktemp("release"))


def install_release(version: str, folder: Path) -> str:
    """Return the release's program, in an environment that takes all other packages from this one."""
    archive = subprocess.run(
        ["git", "archive", "--prefix=source/", COMMITS[version]], cwd=HERE.parents[1], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip("needs the history of the repository")
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=folder, check=True)
    subprocess.run([sys.executable, "source/deploy/server-package/release.py", "dist"], cwd=folder, check=True, capture_output=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", "env"], cwd=folder, check=True)
    install = [sys.executable, "-m", "uv", "pip", "install", "-q", "--offline", "--no-cache", "--no-deps", "--python", "env/bin/python"]
    subprocess.run([*install, *folder.glob("dist/*.whl")], cwd=folder, check=True)
    (next(folder.glob("env/lib/*/site-packages")) / "rest.pth").write_text("\n".join(path for path in sys.path if "site-packages" in path))
    return str(folder / "env/bin/keepstep")


@contextmanager
def server_in(state: Path, **settings: str) -> Iterator[Server]:
    state.mkdir(mode=0o700)
    (state / "health.toml").write_text(MONITORS_ON_DEMAND)
    server = Server(state, start_s=180, nodes=1, **settings)
    try:
        yield server
    finally:
        server.down(force=True)


@contextmanager
def head(program: str, port: int, **settings: str) -> Iterator[None]:
    env = {name: value for name, value in os.environ.items() if not name.startswith(("KEEPSTEP_", "RAY_"))} | RAY | settings
    with tempfile.TemporaryDirectory(prefix="ks-", dir="/tmp", ignore_cleanup_errors=True) as folder:
        command = [program, "head", "--address", "127.0.0.1", "--port", str(port), "--cpus", "4", "--temp-dir", folder, "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=env) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline()
                yield
            finally:
                process.terminate()


def ray_tls(folder: Path) -> dict[str, str]:
    """Return the variables for an operator's own certificates. The new cluster uses them, which saves them a test of their own."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    (machine := authority.issue_cert("127.0.0.1", "localhost")).cert_chain_pems[0].write_to_path(folder / "machine.pem")
    machine.private_key_pem.write_to_path(folder / "machine.key")
    files = {"RAY_TLS_CA_CERT": "ca.pem", "RAY_TLS_SERVER_CERT": "machine.pem", "RAY_TLS_SERVER_KEY": "machine.key"}
    return {"RAY_USE_TLS": "1"} | {name: str(folder / file) for name, file in files.items()}


def stop(server: Server) -> None:
    assert server.process is not None
    server.process.terminate()
    server.process.wait(60)


def assert_undisturbed(job: Job, twin: Job, kills: int = 0) -> None:
    for one in (job, twin):
        wait_for("its folder", (one.home / "work").exists, 120)
        (one.home / "work" / "hurry").touch()
    assert [(one.wait(180)["state"], len(one.items("incidents"))) for one in (job, twin)] == [("SUCCEEDED", kills), ("SUCCEEDED", 0)]
    assert job.messages("Ending", "all ranks exited within the grace period")  # so the old coordinator has saved them
    assert job.messages("Resumed", "its last step")
    assert curve(job) == curve(twin)
    assert job.log(0).splitlines()[-1] == twin.log(0).splitlines()[-1]


def test_up_moves_the_jobs_of_an_older_built_in_cluster(old: str, tmp_path: Path) -> None:
    with server_in(tmp_path / "state") as server:
        server.up((old,))
        job, cluster = train(server, "old", SLOW), server.cluster_id()
        stop(server)
        server.up(with_size=False)
        assert server.cluster_id() != cluster
        wait_for("the next attempt", lambda: job.log(0).count("from step") == 2, 120)
        (job.home / "work" / "hurry").touch()
        job.wait(120)
        assert_undisturbed(job, train(server, "twin"))


@pytest.mark.exhaustive
def test_a_new_server_takes_over_in_an_older_cluster_and_saves_its_jobs_for_the_new_one(old: str, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with server_in(tmp_path / "state", KEEPSTEP_RAY_ADDRESS=f"127.0.0.1:{port}", **RAY) as server:
        with head(old, port):
            server.up((old,), with_size=False)
            job = train(server, "old", SLOW)
            stop(server)
            server.up(with_size=False)
            job.wait_step(job.get()["step"] + 10)
            assert (job.get()["attempt"], job.get()["state"]) == (1, "RUNNING")
            server.start_monitor(server.get("/nodes")["items"][0]["name"])
            server.post(f"/jobs/{job.id}/drills", {"fault": "kill", "rank": 1}).raise_for_status()
            job.recovered(1)
            waiting = server.counting(resources={"processes_per_node": 1})
            wait_for("the reason", lambda: "older KeepStep" in waiting.get()["message"])
            down = [KEEPSTEP, "down", "--save-jobs", "--state-dir", str(server.state_dir)]
            subprocess.run(down, env=os.environ | server.settings, check=True)
        server.settings |= (tls := ray_tls(tmp_path))
        with head(KEEPSTEP, port, **tls):
            server.up(with_size=False)
            waiting.wait_state("RUNNING", 120)
            waiting.let_finish()
            wait_for("the next attempt", lambda: job.log(0).count("from step") == 3, 180)
            (job.home / "work" / "hurry").touch()
            job.wait(120)
            assert_undisturbed(job, train(server, "twin"), kills=1)


@pytest.mark.exhaustive
def test_a_new_server_reads_the_reports_of_the_last_release(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    last = install_release("0.2", tmp_path_factory.mktemp("release"))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with head(last, port), server_in(tmp_path / "state", KEEPSTEP_RAY_ADDRESS=f"127.0.0.1:{port}", **RAY) as server:
        server.up((last,), with_size=False)
        twin = train(server, "twin")
        (twin.home / "work" / "hurry").touch()
        twin.wait(180)
        job = train(server, "old", SLOW)
        stop(server)
        server.up(with_size=False)
        server.start_monitor(server.get("/nodes")["items"][0]["name"])
        server.post(f"/jobs/{job.id}/drills", {"fault": "kill", "rank": 1}).raise_for_status()
        job.recovered(1)
        waiting = server.counting(resources={"processes_per_node": 1})
        wait_for("the reason", lambda: "older KeepStep" in waiting.get()["message"])
        (job.home / "work" / "hurry").touch()
        assert [(one.wait(180)["state"], one.get()["attempt"]) for one in (job, twin)] == [("SUCCEEDED", 1)] * 2
        assert job.log(0).splitlines()[-1] == twin.log(0).splitlines()[-1]
        assert "keepstep_reconciler_errors_total 0.0" in server.http.get("/metrics").text
