"""`keepstep up --host` and `keepstep join` with real Ray. The second machine is a network namespace behind a virtual cable."""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import AS_MODULE, Server, running_server, wait_for
from tests.cluster.hosts import run

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.exhaustive,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="makes a network namespace: needs root and iproute2"),
]
SERVER_IP, JOINING_IP = "10.79.0.1", "10.79.0.2"


@pytest.fixture
def second_machine_prefix(tmp_path: Path) -> Iterator[list[str]]:
    """The words before a command that run it on the second machine."""
    name = f"ksj{os.getpid()}"
    with ExitStack() as stack:
        run("ip", "netns", "add", name)
        stack.callback(run, "ip", "netns", "del", name)
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        stack.callback(run, "ip", "link", "del", name)
        run("ip", "addr", "add", f"{SERVER_IP}/30", "dev", name)
        run("ip", "link", "set", name, "up")
        run("ip", "-n", name, "addr", "add", f"{JOINING_IP}/30", "dev", "eth0")
        for card in ("eth0", "lo"):
            run("ip", "-n", name, "link", "set", card, "up")
        shm, tmp = (stack.enter_context(tempfile.TemporaryDirectory(dir=top, ignore_cleanup_errors=True)) for top in ("/dev/shm", "/tmp"))
        folders = [f"KEEPSTEP_SHM_ROOT={shm}", f"KEEPSTEP_TMP_ROOT={tmp}", f"KEEPSTEP_NODE_CACHE={tmp_path}/cache"]
        yield ["nsenter", f"--net=/run/netns/{name}", "env", *folders]


def replace_head(server: Server, output: Path) -> None:
    cluster = embedded_cluster.find_cluster(server.state_dir)
    assert cluster is not None
    cluster_record.find_head(cluster)["gcs_server"].kill()
    wait_for("it has rejoined", lambda: output.read_text().count("has joined") == 2, 120)
    wait_for("the server sees the new cluster", lambda: "reconnected to the Ray" in (server.state_dir / "server.log").read_text())


def test_a_machine_joins_trains_and_follows_a_new_head(second_machine_prefix: list[str], tmp_path: Path) -> None:
    output = tmp_path / "join.log"
    with ExitStack() as stack:
        server = stack.enter_context(running_server(tmp_path / "state", nodes=1, KEEPSTEP_HOST=SERVER_IP))
        (line,) = wait_for("the line", lambda: re.findall(r"^keepstep (join .*)$", (server.state_dir / "up.log").read_text(), re.MULTILINE))
        command = [*AS_MODULE, *line.split(), "--name", "second", "--cpus", "2", "--gpus", "0", "--state-dir", str(tmp_path / "node")]
        assert "this machine runs the server" in subprocess.run(command, capture_output=True, text=True, timeout=120).stderr

        log = stack.enter_context(output.open("w"))
        node = stack.enter_context(subprocess.Popen([*second_machine_prefix, *command], stdout=log, stderr=log))
        stack.callback(node.kill)
        wait_for("it has joined", lambda: "has joined" in output.read_text() or node.poll() is not None)
        assert "as second, and offers 2 CPUs, 0 GPUs" in output.read_text()
        assert "ksjoin_" not in f"{psutil.Process(node.pid).cmdline()} {(server.state_dir / 'server.log').read_text()}"

        replace_head(server, output)
        resources = {"nodes": 2, "processes_per_node": 1}
        checkpoint = {"every_steps": 100_000, "snapshot_every_steps": 1}
        job = server.submit_script("keeps_pace", framework="plain", resources=resources, checkpoint=checkpoint)
        job.wait_step(10)

        node.terminate()
        assert node.wait(120) == 0
        assert job.wait_state("PENDING")["checkpoint_step"] == job.recorded_steps(1)[-1]

        (other := tmp_path / "other" / "keepstep-9.9.dist-info").mkdir(parents=True)
        (other / "METADATA").write_text("Name: keepstep\nVersion: 9.9\n")
        for words in (command, [*AS_MODULE, "join", *command[-2:]]):
            done = subprocess.run(
                [*second_machine_prefix, f"PYTHONPATH={other.parent}", *words], capture_output=True, text=True, timeout=120
            )
            assert (done.returncode, "this machine has KeepStep 9.9, but the server has" in done.stderr) == (2, True), done.stderr
