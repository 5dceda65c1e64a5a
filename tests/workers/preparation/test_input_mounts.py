"""An input appears at its own path in a container only if no other user can put a link there."""

import os
from pathlib import Path

import pytest

from tests.users import NOBODY, needs_root
from workers.contract.group_spec import InputSpec
from workers.preparation.input_mounts import list_input_mounts


@needs_root
@pytest.mark.parametrize(
    ("mode", "foreign", "keeps_path"),
    [(0o755, "disk/set", True), (0o1777, None, True), (0o1777, "disk/set", False), (0o775, None, True), (0o755, "disk", False)],
)
def test_an_input_keeps_its_path_unless_another_user_can_redirect_it(
    tmp_path: Path, mode: int, foreign: str | None, keeps_path: bool
) -> None:
    (tmp_path / "disk/set").mkdir(parents=True)
    (tmp_path / "disk").chmod(mode)
    (tmp_path / "link").symlink_to("disk/set")
    if foreign:
        os.chown(tmp_path / foreign, NOBODY, NOBODY)
    own_paths = {f"{tmp_path}/link", f"{tmp_path}/disk/set"} if keeps_path else set()
    mounts = list_input_mounts([InputSpec("data", f"{tmp_path}/link"), InputSpec("missing", f"{tmp_path}/missing")])
    assert mounts.keys() == {"/keepstep-inputs/data/link"} | own_paths


@needs_root
def test_a_group_of_others_can_change_the_path(tmp_path: Path) -> None:
    (tmp_path / "set").mkdir()
    os.chown(tmp_path, 0, NOBODY)
    tmp_path.chmod(0o775)
    assert list_input_mounts([InputSpec("data", f"{tmp_path}/set")]).keys() == {"/keepstep-inputs/data/set"}
