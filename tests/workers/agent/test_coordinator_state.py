"""The coordinator's state, saved in shared memory."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from keepstep.protocol.report import Source
from tests.workers.make import NOW, change_group, ended, group, rank, ranks_seen
from workers.agent.coordinator_state import CoordinatorBackup, StateKeeper
from workers.contract.agent_messages import CatalogEntry, CheckpointProblem, RestoreOrder, RestoreRejection
from workers.contract.messages import CheckpointRecord
from workers.policy.model.group import CoordinatorState
from workers.policy.model.group_state import EndRequest
from workers.policy.model.saved_group import SavedGroup
from workers.policy.restart import decide_group


def test_everything_comes_back_as_it_was(tmp_path: Path) -> None:
    failed = decide_group(group(CoordinatorState.TRAINING, has_progressed=True), ranks_seen(rank(0), ended(1, -9, NOW - 0.1)), NOW).group
    record = CheckpointRecord("job-x", 1, 3, 40, "/c/40", 9, 2, 2, NOW, 0.1)
    full = change_group(
        failed,
        checkpoints=(record,),
        excluded=(CatalogEntry("/c/30", 30, CheckpointProblem(RestoreRejection.DAMAGED, "flipped")),),
        restore=RestoreOrder(Source.STORAGE, 40, "/c/40"),
        end_request=EndRequest(NOW, 5.0),
    )
    kept = SavedGroup(3, 17, full)
    keeper = StateKeeper(tmp_path)
    keeper.update(kept)
    keeper.update(replace(kept, sequence=16))  # an older call that comes late
    keeper.update((3, 19))
    keeper.update((3, 18))
    keeper.adopt(full.spec.nodes)
    assert keeper.is_file_outdated
    keeper.write()
    assert (keeper.is_file_outdated, StateKeeper(tmp_path).kept) == (False, CoordinatorBackup(kept, (3, 19), full.spec.nodes))


def test_a_missing_or_partial_state_counts_as_none(tmp_path: Path) -> None:
    keeper = StateKeeper(tmp_path)
    assert keeper.kept.state is None
    keeper.update(SavedGroup(1, 1, group(CoordinatorState.PLACING)))
    keeper.write()
    data = (tmp_path / "group.json").read_bytes()
    (tmp_path / "group.json").write_bytes(data[: len(data) // 2])
    assert StateKeeper(tmp_path).kept.state is None


def test_an_isolated_job_cannot_forge_the_state(tmp_path: Path) -> None:
    keeper, file = StateKeeper(tmp_path, b"key"), tmp_path / "group.json"
    keeper.update((7, 1))
    keeper.write()
    assert StateKeeper(tmp_path, b"key").kept.stamp == (7, 1)
    file.write_bytes(file.read_bytes().replace(b"[7,1]", b"[8,1]"))
    assert StateKeeper(tmp_path, b"key").kept == CoordinatorBackup()
