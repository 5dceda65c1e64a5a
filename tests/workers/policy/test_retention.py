"""Retention always leaves a way back."""

from dataclasses import replace

import pytest

from tests.workers.make import GENERATION, NOW, STORAGE_30, TRAINS, catalog_entry, committed, idle
from workers.contract.agent_messages import CatalogEntry
from workers.policy.checkpointing import apply_task_results, plan_pruning, plan_read_back
from workers.policy.integrity.rollback import abandon_states, keep_good_checkpoint
from workers.policy.model.actions import SaveCheckpoint, TaskFailed, VerifyCheckpoint
from workers.policy.model.causes import FailureCause
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring


def steps_kept_after(count: int, group: Group = TRAINS, ruined_from: int = 10**9) -> list[int]:
    """Return the steps in storage after ``count`` checkpoints of a job with ``keep_last: 3``."""
    stored: list[CatalogEntry] = []
    for step in range(1, count + 1):
        stored.insert(0, replace(catalog_entry(step), ruined=step >= ruined_from))
        gone = plan_pruning(group, stored[0].url, stored)
        stored = [c for c in stored if c.url not in gone]
    return [c.step for c in stored]


@pytest.mark.parametrize(("ruined_from", "steps"), [(11, [50, 49, 10]), (1, [50, 49, 48])])
def test_checkpoints_with_nan_do_not_push_out_the_last_good_one(ruined_from: int, steps: list[int]) -> None:
    assert steps_kept_after(50, ruined_from=ruined_from) == steps


def test_the_checkpoint_before_the_newest_alarm_counts_toward_keep_last() -> None:
    group = keep_good_checkpoint(keep_good_checkpoint(TRAINS, 5), 20)
    assert steps_kept_after(50, group) == [50, 49, 20]


def test_checkpoints_newer_than_the_verified_one_stay() -> None:
    stored = [catalog_entry(step) for step in range(7, 0, -1)]
    assert plan_pruning(TRAINS, catalog_entry(5).url, stored) == (catalog_entry(1).url, catalog_entry(2).url)


def test_a_damaged_checkpoint_does_not_count_toward_keep_last() -> None:
    group = TRAINS.with_check_result(NOW, catalog_entry(4).url, "wrong checksum")
    stored = [catalog_entry(step) for step in range(5, 0, -1)]
    assert plan_pruning(group, catalog_entry(5).url, stored) == (catalog_entry(1).url, catalog_entry(4).url)


@pytest.mark.parametrize(("verified", "gone"), [(40, ()), (20, (catalog_entry(40).url,))])
def test_abandoned_checkpoints_go_once_a_good_one_is_verified(verified: int, gone: tuple[str, ...]) -> None:
    assert (
        plan_pruning(
            abandon_states(TRAINS, FailureCause.NON_FINITE, 30, 31), catalog_entry(verified).url, [catalog_entry(40), catalog_entry(20)]
        )
        == gone
    )


def test_the_checkpoint_that_is_being_restored_stays() -> None:
    assert steps_kept_after(50, TRAINS.enter(Restoring(NOW, STORAGE_30))) == [50, 49, 48, 30]


def test_a_failed_write_repeats_a_failed_read_back_so_that_full_storage_gets_pruned() -> None:
    read_back = VerifyCheckpoint(committed(20).url)
    group = TRAINS.with_inventory(checkpoints=(committed(20),))
    group, _ = apply_task_results(group, idle(task_results=(TaskFailed(read_back, "a node failed"),)), NOW)
    assert plan_read_back(group) is None
    group, _ = apply_task_results(group, idle(task_results=(TaskFailed(SaveCheckpoint(GENERATION, 40), "DISK_FULL"),)), NOW)
    assert plan_read_back(group) == read_back
