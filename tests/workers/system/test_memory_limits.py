"""Where a job's cgroup goes in version 2, on a made-up tree, and when that of warm launchers ends."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.users import needs_root
from workers.system import memory_limits


@pytest.mark.parametrize(("controllers", "usable"), [("cpu memory pids", True), ("cpu pids", False)])
def test_it_goes_beside_the_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, controllers: str, usable: bool) -> None:
    (service := tmp_path / "worker.service").mkdir()
    (service / "cgroup.subtree_control").write_text("")
    (tmp_path / "cgroup.subtree_control").write_text(controllers)
    monkeypatch.setattr(memory_limits, "find_memory_cgroups", lambda _: [service, tmp_path])
    job = tmp_path / "keepstep-mark"
    for cgroup in (job, tmp_path / "keepstep-warm.5000"):
        cgroup.mkdir()
        (cgroup / "memory.max").touch()  # as the kernel would
        (cgroup / "cgroup.procs").touch()
    if usable:
        memory_limits.limit_job("mark", 1024, 5000)
        assert ((job / "memory.max").read_text(), memory_limits.find_cgroup_problem()) == ("1024", None)
    else:
        with pytest.raises(OSError, match="no cgroup with the memory controller"):
            memory_limits.limit_job("mark", 1024, 5000)


@needs_root
def test_the_warm_launchers_of_an_idle_user_end() -> None:
    if problem := memory_limits.find_cgroup_problem():
        pytest.skip(problem)
    cgroup = memory_limits.find_parent_cgroup() / f"{memory_limits.WARM_PREFIX}{2**30 + os.getpid()}"
    cgroup.mkdir()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as launcher:
        memory_limits.CgroupHandle(cgroup).add(launcher.pid)
        memory_limits.expire_warm_cgroups(memory_is_short=False)
        assert launcher.poll() is None
        os.utime(cgroup, (0, 0))
        memory_limits.expire_warm_cgroups(memory_is_short=False)
        assert launcher.wait(10) == -signal.SIGKILL
    assert not cgroup.exists()
