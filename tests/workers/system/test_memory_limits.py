"""Where a job's cgroup goes in version 2, on a made-up tree."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from workers.system import memory_limits


@pytest.mark.parametrize(("controllers", "usable"), [("cpu memory pids", True), ("cpu pids", False)])
def test_it_goes_beside_the_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, controllers: str, usable: bool) -> None:
    (service := tmp_path / "worker.service").mkdir()
    (service / "cgroup.subtree_control").write_text("")
    (tmp_path / "cgroup.subtree_control").write_text(controllers)
    monkeypatch.setattr(memory_limits, "find_memory_cgroups", lambda _: [service, tmp_path])
    (job := tmp_path / "keepstep-mark").mkdir()
    (job / "memory.max").touch()  # as the kernel would
    if usable:
        memory_limits.limit_job("mark", 1024)
        assert ((job / "memory.max").read_text(), memory_limits.find_cgroup_problem()) == ("1024", None)
        assert (job / "cgroup.procs").read_text() == str(os.getpid())
    else:
        with pytest.raises(OSError, match="no cgroup with the memory controller"):
            memory_limits.limit_job("mark", 1024)
