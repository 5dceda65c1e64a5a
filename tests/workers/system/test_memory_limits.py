"""Where a job's cgroup goes in version 2, on a made-up tree."""

import os
from pathlib import Path

import pytest

from workers.system import job_limits


@pytest.mark.parametrize(("controllers", "usable"), [("cpu memory pids", True), ("cpu pids", False)])
def test_a_jobs_cgroup_goes_beside_that_of_the_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, controllers: str, usable: bool
) -> None:
    (service := tmp_path / "worker.service").mkdir()
    (service / "cgroup.subtree_control").write_text("")
    (tmp_path / "cgroup.subtree_control").write_text(controllers)
    monkeypatch.setattr(job_limits, "find_memory_cgroups", lambda _: [service, tmp_path])
    monkeypatch.setattr(job_limits, "find_cgroups", lambda *_: [service, tmp_path])
    (tmp_path / "pids.max").write_text("4000")
    (job := tmp_path / "keepstep-mark").mkdir()
    (job / "memory.max").touch()  # as the kernel would
    if usable:
        job_limits.limit_job("mark", 1024)
        assert ((job / "memory.max").read_text(), job_limits.find_cgroup_problem()) == ("1024", None)
        assert (job / "cgroup.procs").read_text() == str(os.getpid())
        assert (job / "pids.max").read_text() == "3000"
    else:
        with pytest.raises(OSError, match="no cgroup with the memory controller"):
            job_limits.limit_job("mark", 1024)


@pytest.mark.parametrize(("cores", "node_limit", "limit"), [(2, 32_768, 8192), (200, 4_194_304, 204_800), (200, 204_800, 153_600)])
def test_the_process_limit_grows_with_the_node_and_leaves_a_part_of_it(cores: int, node_limit: int, limit: int) -> None:
    assert job_limits.choose_limit(cores, node_limit) == limit
