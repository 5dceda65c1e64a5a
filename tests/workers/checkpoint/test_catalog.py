"""Which step is written to storage, and which of the checkpoints found there count."""

from pathlib import Path
from typing import Any

import pytest

from keepstep.snapshot.checkpoint_format import FOLDER, MANIFEST, NodeShare, folder_name
from tests.workers.make import rank, spec, status
from workers.checkpoint import catalog
from workers.checkpoint.writer import commit_checkpoint
from workers.contract.agent_messages import AgentStatus, CatalogEntry
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import CheckpointRecord
from workers.coordinator.checkpoint_listing import read_catalog
from workers.policy.checkpoint_schedule import find_common_pin
from workers.storage.folders import LocalFolder
from workers.storage.records import OWNER, Fenced, FolderOwner, claim_ownership, read_owner


def node(index: int, pinned: dict[int, int], step: int = 50) -> AgentStatus:
    """It holds one rank, which has finished ``step``."""
    return status(index, rank(index, step=step), pinned=pinned)


@pytest.mark.parametrize(
    ("statuses", "ready", "stale"),
    [
        pytest.param([node(0, {}), node(1, {})], None, set(), id="no pin"),
        pytest.param([node(0, {0: 50}), node(1, {1: 50})], 50, set(), id="all pinned the same step"),
        pytest.param([node(0, {0: 50}), node(1, {}, 49)], None, set(), id="one rank is a step behind the pin"),
        pytest.param([node(0, {0: 50}), node(1, {}, 51)], None, set(), id="a rank one step ahead may be about to pin"),
        pytest.param([node(0, {0: 50}), node(1, {}, 52)], None, {50}, id="one rank has passed the step without a pin"),
        pytest.param([node(0, {0: 60}), node(1, {1: 50})], None, {50}, id="an older pin is left over"),
        pytest.param([status(0, rank(0), rank(1), pinned={0: 50, 1: 50})], 50, set(), id="two ranks on one node"),
        pytest.param([status(0, rank(0), rank(1), pinned={0: 50})], None, set(), id="only one of a node's two ranks has pinned"),
        pytest.param([node(0, {0: 50})], None, set(), id="the status of a node is missing"),
        pytest.param([status(0, rank(0, step=None), pinned={}), node(1, {1: 50})], None, set(), id="one rank has made no step"),
    ],
)
def test_a_step_is_ready_once_all_ranks_have_pinned_it(statuses: list[AgentStatus], ready: int | None, stale: set[int]) -> None:
    assert find_common_pin(statuses, 2) == (ready, stale)


@pytest.fixture
def job_spec(tmp_path: Path) -> GroupSpec:
    """The third attempt of a job."""
    return spec(nodes=1, attempt=3, storage_url=str(tmp_path))


def write_committed(job_spec: GroupSpec, step: int, attempt: int = 3, generation: int = 4) -> CheckpointRecord:
    """A whole checkpoint, of a state without arrays."""
    share = NodeShare(0, 1, [0], [], "")
    return commit_checkpoint(job_spec.storage_url, job_spec.job_id, attempt, generation, step, 1, [share], 1.0, 2.0)


def write_unfinished(job_spec: GroupSpec, step: int, attempt: int = 3, generation: int = 4) -> Path:
    """Leave the files of an unfinished write."""
    folder = Path(job_spec.storage_url) / FOLDER / folder_name(step, attempt, generation)
    folder.mkdir(parents=True)
    (folder / "shared-0.safetensors").write_bytes(b"half")
    return folder


def damage(record: CheckpointRecord) -> None:
    manifest = Path(record.url) / MANIFEST
    data = bytearray(manifest.read_bytes())
    data[len(data) // 2] ^= 1
    manifest.write_bytes(data)


def catalog_of(job_spec: GroupSpec) -> tuple[CatalogEntry, ...]:
    return read_catalog(job_spec, -1)[0]


def steps_and_validity(found: tuple[CatalogEntry, ...]) -> list[tuple[int, bool]]:
    return [(c.step, c.problem is None) for c in found]


def test_an_unfinished_write_is_not_a_checkpoint(job_spec: GroupSpec) -> None:
    """Before anything was ever committed: the job has lost nothing and starts from zero."""
    leading, ours, older = (
        write_unfinished(job_spec, 10),
        write_unfinished(job_spec, 10, generation=3),
        write_unfinished(job_spec, 10, attempt=2),
    )
    assert catalog_of(job_spec) == ()
    assert (leading.exists(), ours.exists(), older.exists()) == (True, False, False)


def test_an_unfinished_write_beside_a_checkpoint_is_reported_once_and_removed(job_spec: GroupSpec) -> None:
    record = write_committed(job_spec, 10)
    ours, older = write_unfinished(job_spec, 20, generation=3), write_unfinished(job_spec, 20, attempt=2)
    assert steps_and_validity(catalog_of(job_spec)) == [(10, True), (20, False), (20, False)]  # reported once, as skipped
    assert catalog_of(job_spec) == (CatalogEntry(record.url, 10, world_size=1),)
    assert (ours.exists(), older.exists()) == (False, False)


def test_a_write_of_the_newest_generation_may_still_go_on(job_spec: GroupSpec) -> None:
    record = write_committed(job_spec, 10, generation=3)
    leading = write_unfinished(job_spec, 20)
    assert steps_and_validity(catalog_of(job_spec)) == [(20, False), (10, True)]
    assert (leading.exists(), Path(record.url).exists()) == (True, True)


def test_a_job_that_lost_all_its_manifests_counts_as_damaged(job_spec: GroupSpec) -> None:
    """It may be all that is left, so nothing is removed and nothing starts from zero."""
    record = write_committed(job_spec, 10, attempt=2)
    (Path(record.url) / MANIFEST).unlink()
    torn = write_unfinished(job_spec, 20, attempt=2)
    catalog = catalog_of(job_spec)
    assert steps_and_validity(catalog) == [(20, False), (10, False)]
    assert {str(c.problem) for c in catalog} == {"it has no manifest, so it was never committed"}
    assert torn.exists()
    assert Path(record.url).exists()


def test_a_damaged_manifest_is_reported_even_if_others_are_intact(job_spec: GroupSpec) -> None:
    write_committed(job_spec, 10)
    damage(write_committed(job_spec, 20))
    assert steps_and_validity(catalog_of(job_spec)) == [(20, False), (10, True)]


def test_newest_first_by_attempt_then_generation_then_step(job_spec: GroupSpec) -> None:
    """What a fenced attempt still commits never comes before what a later one wrote."""
    for step, attempt, generation in [(30, 1, 9), (20, 3, 1), (10, 3, 2), (12, 3, 2)]:
        write_committed(job_spec, step, attempt, generation)
    assert [c.step for c in catalog_of(job_spec)] == [12, 10, 20, 30]


def test_a_renamed_folder_is_not_taken(job_spec: GroupSpec) -> None:
    record = write_committed(job_spec, 10)
    Path(record.url).rename(Path(record.url).with_name(folder_name(99, 3, 4)))
    catalog = catalog_of(job_spec)
    assert steps_and_validity(catalog) == [(99, False)]
    assert "the folder was renamed" in str(catalog[0].problem)


def test_the_folder_of_another_job_is_refused(job_spec: GroupSpec) -> None:
    claim_ownership(job_spec.storage_url, FolderOwner("job-y", 9, 9))
    with pytest.raises(Fenced, match="belongs to job job-y, not to job-x; each job needs its own folder: choose another"):
        read_catalog(job_spec, -1)
    assert read_owner(job_spec.storage_url) == FolderOwner("job-y", 9, 9)


@pytest.mark.parametrize("text", ["", "{", "[]", '{"job_id": 1}', "null"])
def test_an_owner_that_cannot_be_understood_counts_as_none(job_spec: GroupSpec, text: str) -> None:
    (Path(job_spec.storage_url) / OWNER).write_text(text)
    assert read_owner(job_spec.storage_url) is None
    claim_ownership(job_spec.storage_url, FolderOwner("job-x", 3, 4))
    assert read_owner(job_spec.storage_url) == FolderOwner("job-x", 3, 4)


def test_foreign_folders_are_left_alone(job_spec: GroupSpec) -> None:
    foreign = Path(job_spec.storage_url) / FOLDER / "mine"
    foreign.mkdir(parents=True)
    write_committed(job_spec, 10)
    assert steps_and_validity(catalog_of(job_spec)) == [(10, True)]
    assert foreign.exists()


@pytest.mark.parametrize(("before", "is_pinned"), [("write", True), ("remove", False), ("remove_all", False)])
def test_a_pin_during_pruning_holds_or_is_refused(
    job_spec: GroupSpec, monkeypatch: pytest.MonkeyPatch, before: str, is_pinned: bool
) -> None:
    url = write_committed(job_spec, 10).url
    method = getattr(LocalFolder, before)
    answers = []

    def pin_first(*args: Any, **options: Any) -> Any:
        monkeypatch.setattr(LocalFolder, before, method)
        answers.append(catalog.pin_checkpoint(url))
        return method(*args, **options)

    monkeypatch.setattr(LocalFolder, before, pin_first)
    assert catalog.remove_checkpoint(url) != is_pinned
    assert answers == [is_pinned]
    assert Path(url, MANIFEST).exists() == is_pinned
