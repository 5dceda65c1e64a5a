"""Where a job's cgroup goes in version 2, on a made-up tree. The cluster's test of isolation uses the kernel's own."""

from __future__ import annotations

from pathlib import Path

import pytest

from workers.system import memory_limits


@pytest.mark.parametrize(("controllers", "usable"), [("cpu memory pids", True), ("cpu pids", False)])
def test_it_goes_beside_the_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, controllers: str, usable: bool) -> None:
    (service := tmp_path / "worker.service").mkdir()
    (service / "cgroup.subtree_control").write_text("")
    (tmp_path / "cgroup.subtree_control").write_text(controllers)
    monkeypatch.setattr(memory_limits, "memory_groups", lambda _: [service, tmp_path])
    (job := tmp_path / "keepstep-mark").mkdir()
    (job / "memory.max").touch()  # as the kernel would
    if usable:
        memory_limits.join("mark", 1024)
        assert ((job / "memory.max").read_text(), memory_limits.problem()) == ("1024", None)
    else:
        with pytest.raises(OSError, match="no cgroup with the memory controller"):
            memory_limits.join("mark", 1024)
