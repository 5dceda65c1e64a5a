"""A job replaces a file that its agent reads: with a link to the agent's TLS key, or with a pipe."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from keepstep.protocol.node_files import read_job_text, read_rank_file
from keepstep.snapshot.slots import read_header
from workers.preparation.interpreter import list_distributions
from workers.preparation.uv import index_variables
from workers.system.ray_tls import hold_pem

Plant = Callable[[Path], None]


@pytest.fixture(params=["link", "pipe"])
def plant_link_or_pipe(request: pytest.FixtureRequest) -> Iterator[Plant]:
    key = hold_pem(b"PRIVATE KEY")
    yield os.mkfifo if request.param == "pipe" else lambda path: path.symlink_to(key)
    os.close(int(key.name))


@pytest.mark.parametrize("read", [read_job_text, read_rank_file, read_header])
def test_only_a_plain_file_is_read(tmp_path: Path, plant_link_or_pipe: Plant, read: Callable[[Path], object]) -> None:
    plant_link_or_pipe(tmp_path / "planted")
    with pytest.raises(OSError, match="planted"):
        read(tmp_path / "planted")


def test_a_linked_folder_does_not_lead_into_the_agents_process(tmp_path: Path) -> None:
    (tmp_path / "folder").symlink_to("/proc/self")
    with pytest.raises(PermissionError):
        read_rank_file(tmp_path / "folder/maps")


def test_a_site_may_link_its_folders(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("text")
    (tmp_path / "folder").symlink_to(tmp_path)
    assert read_job_text(tmp_path / "folder/file") == "text"


def test_a_packages_planted_metadata_is_not_read(tmp_path: Path, plant_link_or_pipe: Plant) -> None:
    (tmp_path / "a-1.dist-info").mkdir()
    plant_link_or_pipe(tmp_path / "a-1.dist-info/entry_points.txt")
    (package,) = list_distributions([str(tmp_path)])
    assert package.read_text("entry_points.txt") is None


def test_planted_settings_of_pip_count_as_missing(tmp_path: Path, plant_link_or_pipe: Plant) -> None:
    node = {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf")}
    without_file = index_variables(node, {})
    plant_link_or_pipe(tmp_path / "pip.conf")
    assert index_variables(node, {}) == without_file
