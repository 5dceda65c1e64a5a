"""Jobs on warm nodes start in processes that were there before them."""

from __future__ import annotations

import subprocess
from pathlib import Path

import psutil
import pytest

from tests.cluster.conftest import KEEPSTEP, agent_of, running, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]


def test_warm_nodes_and_how_to_turn_them_off(tmp_path: Path) -> None:
    (tmp_path / "health.toml").write_text("poll_seconds = 0.5\nstart_delay_seconds = 0\n")
    with running(tmp_path, KEEPSTEP_WARM_FRAMEWORKS="pytorch") as server:
        job = server.training()
        job.wait_step(3, 120)
        (warm,) = {psutil.Process(job.pid(rank)).parents()[2] for rank in (0, 1)}
        assert "ColdStart" not in job.reasons()
        wait_for("its memory is shown", lambda: (server.get("/nodes/local-1")["usage"] or {}).get("warm_launchers"))
        assert "pytorch (" in subprocess.check_output([KEEPSTEP, "node", "get", "local-1", "--state-dir", tmp_path], text=True)

        agent_of(job.pid(1)).kill()
        job.recovered(1)
        assert warm in psutil.Process(job.pid(1)).parents()

        rank = job.pid(1)
        server.kill()
        server.settings["KEEPSTEP_WARM_FRAMEWORKS"] = "off"
        server.up()
        wait_for("the warm launcher ends", lambda: not warm.is_running() or warm.status() == psutil.STATUS_ZOMBIE)
        job.wait_step(job.get()["step"] + 5)
        assert job.pid(1) == rank
        job.let_finish()
        assert job.wait()["state"] == "SUCCEEDED"
        job.assert_nothing_left()
        rank = server.training(resources={"nodes": 1}).pid(0)
        assert agent_of(rank) in psutil.Process(rank).parents()
