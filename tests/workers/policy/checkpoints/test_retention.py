"""Retention always leaves a way back."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.workers.make import GENERATION, NOW, STORAGE_30, TRAINS, committed, found, idle
from workers.contract.agent_messages import CatalogEntry
from workers.policy.checkpoints.checkpointing import apply_task_results
from workers.policy.checkpoints.retention import FULL_S, count_older_to_keep, plan_pruning
from workers.policy.integrity.rollback import abandon_states, keep_good_checkpoint
from workers.policy.model.causes import FailureCause
from workers.policy.model.checkpoint_actions import SaveCheckpoint, TaskFailed, VerifyCheckpoint
from workers.policy.model.group import Group
from workers.policy.model.states import Restoring


def save(count: int, group: Group = TRAINS, ruined_from: int = 10**9, older: int = 4) -> Iterator[list[int]]:
    """Yield the steps in storage after each checkpoint."""
    stored: list[CatalogEntry] = []
    for step in range(1, count + 1):
        stored.insert(0, replace(found(step), ruined=step >= ruined_from))
        gone = plan_pruning(group, stored[0].url, stored, older=older)
        stored = [c for c in stored if c.url not in gone]
        assert not plan_pruning(group, stored[0].url, stored, older=older)
        yield [c.step for c in stored]


def test_older_ones_stay_at_growing_distances() -> None:
    for steps in save(2000):
        newest = steps[0]
        assert len(steps) == min(7, newest)
        for age in (3, 10, 30, 100):
            assert newest - next((step for step in steps if step <= newest - age), 0) <= 20 * age


@pytest.mark.parametrize(("ruined_from", "steps"), [(11, [50, 49, 48, 10, 9, 8]), (1, [50, 49, 48])])
def test_ruined_ones_push_out_no_good_one(ruined_from: int, steps: list[int]) -> None:
    assert [*save(50, ruined_from=ruined_from, older=0)][-1] == steps


def test_the_ones_before_the_first_and_the_newest_alarms_stay() -> None:
    group = TRAINS
    for step in (5, 10, 15, 20):
        group = keep_good_checkpoint(group, step)
    assert [*save(50, group, older=0)][-1] == [50, 49, 48, 20, 15, 5]


@pytest.mark.parametrize(("verified", "gone"), [(40, ()), (20, (found(40).url,))])
def test_abandoned_ones_go_once_a_good_one_is_verified(verified: int, gone: tuple[str, ...]) -> None:
    assert plan_pruning(abandon_states(TRAINS, FailureCause.NON_FINITE, 30, 31), found(verified).url, [found(40), found(20)]) == gone


def test_the_one_that_the_nodes_read_stays() -> None:
    assert [*save(50, TRAINS.enter(Restoring(NOW, STORAGE_30)), older=0)][-1] == [50, 49, 48, 30]


def test_older_ones_make_room_when_storage_is_full() -> None:
    group = TRAINS.with_inventory(checkpoints=(committed(20),))
    seen = idle(task_results=(TaskFailed(SaveCheckpoint(GENERATION, 40), "DISK_FULL", is_full=True),))
    for older, expected in ((1, (VerifyCheckpoint(found(20).url),)), (0, (VerifyCheckpoint(found(20).url),)), (0, ())):
        group, tasks = apply_task_results(group, seen, NOW)
        assert (count_older_to_keep(group, NOW), tasks) == (older, expected)
    assert count_older_to_keep(group, NOW + FULL_S) == 4
