"""A real job whose head and node each see the storage through their own NFS cache. See ``tests.nfs``."""

import socket
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests import nfs
from tests.cluster.conftest import Server, wait_for
from tests.cluster.own_ray import RAY, machine

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.skipif(not nfs.IS_POSSIBLE, reason="needs root and /dev/fuse")]
LAST_STEP = 150
SCRIPT = f"""
import time
import numpy as np
import keepstep
run = keepstep.start()
state = run.restore(state={{"w": np.zeros(1000)}}).state
while state["w"][0] < {LAST_STEP}:
    state = {{"w": state["w"] + 1}}
    run.step(state=state)
    if run.should_stop:
        raise SystemExit
    time.sleep(0.1)
open("result.txt", "w").write(str(state["w"][0]))
print("the last line")
"""


def test_a_job_saves_is_suspended_and_ends_on_nfs(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = Server(tmp_path, KEEPSTEP_RAY_ADDRESS=f"127.0.0.1:{port}", **RAY)
    server.storage.mkdir(mode=0o700)
    with ExitStack() as stack:
        on_head, on_node = (stack.enter_context(nfs.nfs_machine(server.storage)) for _ in range(2))
        short_folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ks-", dir="/tmp", ignore_cleanup_errors=True)))
        on_head(stack.enter_context, machine(short_folder / "h", "head", "--address", "127.0.0.1", "--port", str(port)))
        on_node(stack.enter_context, machine(short_folder / "w", "worker", f"127.0.0.1:{port}", "--address", "127.0.0.3", "--name", "far"))
        stack.callback(server.down, force=True)
        on_head(lambda: server.up(with_size=False))
        job = server.submit({"train.py": SCRIPT}, framework="plain", resources={"nodes": 1}, outputs={"result": "result.txt"})
        wait_for("a checkpoint is committed", lambda: job.items("checkpoints") or job.messages("CheckpointFailed"), 120)
        assert job.messages("CheckpointFailed") == []

        server.post(f"/jobs/{job.id}/suspend", {}).raise_for_status()
        suspended = job.wait_state("SUSPENDED")
        assert suspended["checkpoint_step"] == suspended["step"] < LAST_STEP
        server.post(f"/jobs/{job.id}/resume", {}).raise_for_status()
        ended = job.wait(120)

        assert (ended["state"], ended["checkpoint_step"]) == ("SUCCEEDED", LAST_STEP)
        assert job.items("incidents") == []
        assert job.messages("StateUnusable") == []
        assert "the last line" in server.log_tail(job, rank=0)
        assert [file["path"] for file in job.items("files") if file["path"].startswith("outputs/")] == ["outputs/result/result.txt"]
