"""A retry copies the outputs of the job that it continues."""

import os
from pathlib import Path

import pytest

from keepstep.state.model_files import copy_atomically
from tests.workers.make import spec
from workers.files import outputs
from workers.files.inheritance import inherit_outputs
from workers.files.tree import TickCallback


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The working directory of the old job."""
    (tmp_path / "old/work/out").mkdir(parents=True)
    return tmp_path / "old/work"


@pytest.fixture
def new(tmp_path: Path) -> Path:
    (tmp_path / "new/work").mkdir(parents=True)
    return tmp_path / "new/work"


def inherit(old: Path, new: Path, tick: TickCallback = lambda: None) -> list[str]:
    notices: list[str] = []
    inherit_outputs(spec(outputs={"model": "out"}), str(old.parent), new.parent, new.parent, notices.append, tick)
    return notices


def test_a_copy_has_its_own_inode_and_the_old_time(old: Path, new: Path) -> None:
    (old / "out/best.pt").write_text("best")
    os.utime(old / "out/best.pt", (5, 5))
    inherit(old, new)
    info = (new / "out/best.pt").stat()
    assert (info.st_nlink, info.st_mtime) == (1, 5)


@pytest.mark.parametrize("ticks", range(3))
def test_an_interrupted_copy_leaves_no_half_file_and_can_be_repeated(old: Path, new: Path, ticks: int) -> None:
    (old / "out/best.pt").write_text("best")
    with pytest.raises(StopIteration if ticks == 2 else RuntimeError):
        inherit(old, new, iter([None] * ticks).__next__)
    assert not list(filter(Path.is_file, new.rglob("*")))
    inherit(old, new)
    assert (new / "out/best.pt").read_text() == "best"


def test_newer_work_stays(old: Path, new: Path) -> None:
    (old / "out/best.pt").write_text("old")
    (new / "out").mkdir()
    (new / "out/best.pt").write_text("new")
    inherit(old, new)
    assert (new / "out/best.pt").read_text() == "new"


def test_links_lead_to_the_retrys_own_copies(old: Path, new: Path) -> None:
    (old / "step-5").mkdir()
    (old / "step-5/weights").write_text("five")
    (old / "out/best").symlink_to(old / "step-5")
    inherit(old, new)
    assert (new / "out/best").readlink() == Path("../step-5")
    assert (new / "out/best/weights").read_text() == "five"


def test_the_old_jobs_code_is_no_output(old: Path, new: Path) -> None:
    (old / "out/shipped.pt").write_text("code")
    (old.parent / ".unpacked").touch()
    assert inherit(old, new) == []


def test_an_output_that_cannot_be_listed_does_not_stop_the_retry(old: Path, new: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outputs, "MAX_FILES", 0)
    (old / "out/best.pt").write_text("best")
    assert "cannot copy" in inherit(old, new)[0]


def test_a_trainer_does_not_copy_an_inherited_checkpoint_again(old: Path, new: Path) -> None:
    (old / "out/checkpoint-5").mkdir()
    (old / "out/checkpoint-5/weights").write_text("five")
    inherit(old, new)
    assert copy_atomically(str(old / "out/checkpoint-5"), str(new / "out/checkpoint-5"))
    assert os.listdir(new / "out") == ["checkpoint-5"]
