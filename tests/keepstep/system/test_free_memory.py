"""How much shared memory is left."""

import shutil
from pathlib import Path

import pytest

from keepstep.system import resource_limits


def test_a_cgroup_limits_the_free_bytes_but_its_unused_cache_is_free(shm: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert 0 < resource_limits.free_bytes(shm) <= shutil.disk_usage(shm).free
    for folder in (tmp_path, tmp_path / "memory"):  # where version 2 and version 1 have the root of a container
        folder.mkdir(exist_ok=True)
        (folder / "memory.max").write_text("9000\n")
        (folder / "memory.current").write_text("4000\n")
    monkeypatch.setattr(resource_limits, "ROOT", tmp_path)
    assert resource_limits.free_bytes(shm) == 5000
    for folder in (tmp_path, tmp_path / "memory"):
        (folder / "memory.stat").write_text("anon 3000\ninactive_file 700\nactive_file 600\n")
    assert resource_limits.free_bytes(shm) == 5700
