"""Two machines share their storage through NFS, which caches what each has found and missed. See ``tests.nfs``."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from keepstep.common.records import has_record, leave_record
from keepstep.protocol.rank_config import RankPosition, read_environment
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.model_files import copy_atomically
from orchestrator.storage.files import JobFileReader
from orchestrator.storage.logs import LogStore, read_log
from tests import nfs
from tests.keepstep.conftest import shm as shm  # a fixture
from tests.nfs import Machine, nfs_machine
from workers.agent.script_resume import ScriptCheckpoints
from workers.checkpoint import catalog
from workers.checkpoint.writer import commit_checkpoint, write_share
from workers.contract.group_spec import ResumePolicy
from workers.preparation.input_sources import _PathSource
from workers.preparation.working_dir import find_missing_files, prepare_working_dir
from workers.storage.folders import open_folder
from workers.storage.records import Fenced, FolderOwner, check_ownership, claim_ownership, has_owner
from workers.system.private_files import make_storage_folder

pytestmark = pytest.mark.skipif(not nfs.IS_POSSIBLE, reason="mounts file systems: needs root and /dev/fuse")
JOB, STEP, ATTEMPT, GENERATION = "job-abcdefghijkl", 10, 1, 0
OWNER = FolderOwner(JOB, ATTEMPT, GENERATION)


@pytest.fixture
def head(tmp_path: Path) -> Iterator[Machine]:
    with nfs_machine(tmp_path) as machine:
        yield machine


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Machine]:
    with nfs_machine(tmp_path) as machine:
        yield machine


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "jobs" / JOB / "work").mkdir(parents=True)
    return tmp_path / "jobs" / JOB


class Checkpoint:
    """One checkpoint, whose parts any machine can write."""

    def __init__(self, shm: Path, home: Path) -> None:
        self.shm, self.storage = shm, str(home)
        SnapshotWriter(shm, RankPosition(0, 1, 0, 1, 0), 0).write(STEP, {"w": np.arange(1000)}, {}, pin=False)

    def find(self) -> object:
        return catalog.find_committed_checkpoint(self.storage, JOB, STEP, ATTEMPT, GENERATION)

    def write(self) -> None:
        self.share = write_share(self.shm, self.storage, STEP, ATTEMPT, GENERATION, node_index=0, node_count=1, ranks=[0])

    def commit(self) -> str:
        return commit_checkpoint(self.storage, JOB, ATTEMPT, GENERATION, STEP, 1, [self.share], started_at=1.0, now=2.0).url


@pytest.fixture
def checkpoint(shm: Path, home: Path) -> Checkpoint:
    return Checkpoint(shm, home)


def test_the_model_caches_a_miss_until_the_folder_is_opened(head: Machine, node: Machine, home: Path) -> None:
    assert not head((home / "new").exists)
    node((home / "new").touch)
    assert not head((home / "new").exists)
    head(os.listdir, home)
    assert head((home / "new").exists)


def test_the_model_caches_a_size_until_the_file_is_opened(head: Machine, node: Machine, home: Path) -> None:
    node((home / "log").write_text, "a")
    assert head(os.path.getsize, home / "log") == 1
    node((home / "log").write_text, "abc")
    assert head(os.path.getsize, home / "log") == 1
    assert head((home / "log").read_text) == "abc"


def test_the_head_commits_a_checkpoint_that_it_has_just_missed(head: Machine, node: Machine, checkpoint: Checkpoint) -> None:
    assert head(checkpoint.find) is None
    node(checkpoint.write)
    assert head(catalog.verify_checkpoint, head(checkpoint.commit)) is None


def test_a_node_restores_a_checkpoint_whose_manifest_it_has_just_missed(head: Machine, node: Machine, checkpoint: Checkpoint) -> None:
    node(checkpoint.write)
    assert node(checkpoint.find) is None
    url = head(checkpoint.commit)
    assert node(catalog.stage_checkpoint, url, checkpoint.shm, "staged", [0], 1) is None


def test_a_cleanup_spares_a_checkpoint_that_was_just_committed(head: Machine, node: Machine, checkpoint: Checkpoint) -> None:
    open_folder(checkpoint.storage).child(catalog.FOLDER).write(catalog.COMMITTED, [])  # as in any job that has saved before
    node(checkpoint.write)
    assert node(checkpoint.find) is None
    url = head(checkpoint.commit)
    assert node(catalog.remove_uncommitted, checkpoint.storage, ATTEMPT + 1, 0) == []
    assert catalog.verify_checkpoint(url) is None


def test_a_node_repeats_a_write_whose_remains_the_head_has_removed(head: Machine, node: Machine, checkpoint: Checkpoint) -> None:
    node(checkpoint.write)
    head(catalog.discard_failed_write, checkpoint.storage, STEP, ATTEMPT, GENERATION)
    node(checkpoint.write)
    assert catalog.verify_checkpoint(head(checkpoint.commit)) is None


def test_retention_sees_a_new_pin(head: Machine, node: Machine, checkpoint: Checkpoint) -> None:
    checkpoint.write()
    url = checkpoint.commit()
    assert head(open_folder(url).size, catalog.PINNED) is None
    assert node(catalog.pin_checkpoint, url)
    assert head(open_folder(url).size, catalog.PINNED) == 0
    assert not head(catalog.remove_checkpoint, url)


def test_a_new_owner_fences_the_old_one_at_once(head: Machine, node: Machine, home: Path) -> None:
    assert head(check_ownership, str(home), OWNER) is None
    node(claim_ownership, str(home), FolderOwner(JOB, ATTEMPT + 1, 0))
    with pytest.raises(Fenced):
        head(check_ownership, str(home), OWNER)


def test_the_first_job_of_a_storage_is_seen_at_once(head: Machine, node: Machine, tmp_path: Path) -> None:
    url = str(tmp_path / "jobs" / JOB)
    assert not head(has_owner, url)
    node(claim_ownership, url, OWNER)
    assert head(has_owner, url)


def test_two_machines_make_the_same_folder(head: Machine, node: Machine, home: Path) -> None:
    assert not head((home / "logs").exists)
    node(make_storage_folder, home / "logs")
    head(make_storage_folder, home / "logs")


def test_two_machines_prepare_the_same_working_directory(head: Machine, node: Machine, home: Path) -> None:
    assert not head((home / "saved").exists)
    assert node(prepare_working_dir, str(home), JOB, None) == head(prepare_working_dir, str(home), JOB, None)


def test_a_log_is_read_to_its_end(head: Machine, node: Machine, home: Path) -> None:
    def read() -> bytes:
        return read_log(LogStore(str(home)).ranks(ATTEMPT, GENERATION)[0], None, 1000).data

    log = home / "logs" / f"a{ATTEMPT}" / f"g{GENERATION}" / "rank-0.log"
    log.parent.mkdir(parents=True)
    node(log.write_text, "first\n")
    head(os.stat, log)
    node(log.write_text, "first\nlast\n")
    assert head(read) == b"first\nlast\n"


def test_a_download_has_the_size_that_the_file_has_now(head: Machine, node: Machine, home: Path) -> None:
    reader = JobFileReader(JOB, str(home), names=())
    node((home / "work" / "best.pt").write_text, "half")
    head(reader.find, "work/best.pt")
    node((home / "work" / "best.pt").write_text, "the whole")
    assert [file.bytes for file in head(reader.find, "work/best.pt")] == [len("the whole")]


@pytest.mark.parametrize("when", ["out/step-*.pt", "out/step-5.pt"])
def test_a_restart_finds_the_checkpoint_that_another_node_has_written(when: str, head: Machine, node: Machine, home: Path) -> None:
    checkpoints = ScriptCheckpoints(home, ResumePolicy(when=when, args=()), reaches_outside=True)
    assert head(checkpoints.list_newest_first, lambda: None) == []
    node((home / "work" / "out").mkdir)
    node((home / "work" / "out" / "step-5.pt").write_text, "state")
    assert [match.path for match in head(checkpoints.list_newest_first, lambda: None)] == ["out/step-5.pt"]


def test_a_result_from_another_node_counts(head: Machine, node: Machine, home: Path) -> None:
    assert head(find_missing_files, home / "work", ["model.pt"]) == ("model.pt",)
    node((home / "work" / "model.pt").touch)
    assert head(find_missing_files, home / "work", ["model.pt"]) == ()


def test_an_input_that_was_just_made_is_found(head: Machine, node: Machine, tmp_path: Path) -> None:
    source = _PathSource(str(tmp_path / "data"), {})
    assert head(source.listing) == {}
    node((tmp_path / "data").mkdir)
    node((tmp_path / "data" / "rows.csv").write_text, "1")
    assert list(head(source.listing)) == ["rows.csv"]


def test_a_rank_sees_the_record_of_another(head: Machine, node: Machine, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_CHECKPOINT_DIR", str(home / "saved"))
    config = read_environment()
    assert not head(has_record, config, "finished")
    node(leave_record, config, "finished")
    assert head(has_record, config, "finished")


def test_a_rank_sees_the_model_that_another_has_copied(head: Machine, node: Machine, home: Path) -> None:
    source, target = home / "best.pt", home / "work" / "best.pt"
    assert not head(copy_atomically, str(source), str(target))
    node(source.write_text, "weights")
    node(shutil.copy, source, target)
    assert head(copy_atomically, str(source), str(target))


@pytest.mark.exhaustive
def test_all_nodes_find_a_function_that_jax_has_just_compiled(head: Machine, node: Machine, home: Path) -> None:
    cache = pytest.importorskip("keepstep.frameworks.jax.distributed").CompilationCache(home / "cache")
    assert head(cache.get, "step") is None
    node(cache.put, "step", b"code")
    assert head(cache.get, "step") == b"code"
