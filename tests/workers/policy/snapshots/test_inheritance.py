"""Which of the snapshots of a lost attempt the next one uses."""

from __future__ import annotations

from typing import Any

import pytest

from keepstep.reasons import Reason
from tests.workers.make import NOW, found, group, held, look, spec, status
from workers.contract.agent_messages import CatalogEntry, SnapshotLineage
from workers.contract.messages import Outcome, RunEnded
from workers.contract.protection import Rollback
from workers.policy.model.actions import DropSnapshots
from workers.policy.model.group import CoordinatorState
from workers.policy.model.observation import GroupObservation
from workers.policy.restart import decide_group
from workers.policy.snapshots.inheritance import drop_stale_snapshots

HEIR = group(CoordinatorState.LOCATING, given=spec(attempt=3, first_generation=4, inherits=(1, 3)))
OLD, LAST, NEXT = SnapshotLineage((1, 1)), SnapshotLineage((1, 3), (1, 2), 10), SnapshotLineage((2, 0), (1, 3), 40)


def inherited(*lineages: SnapshotLineage | None, **changes: Any) -> GroupObservation:
    return look(*(status(i, own_snapshots=(held(i, 40),), lineage=lineage) for i, lineage in enumerate(lineages)), **changes)


def stored_by(job_id: str, generation: int = 5, abandoned: bool = False) -> tuple[CatalogEntry]:
    return (CatalogEntry(f"/storage/{job_id}/checkpoints/20", 20, attempt=1, generation=generation, abandoned=abandoned),)


DROPS = {
    "one history": (inherited(LAST, LAST), ()),
    "a new node": (inherited(LAST, None), ()),
    "a stale node": (inherited(OLD, LAST), (DropSnapshots((1, 1), None),)),
    "only stale nodes": (inherited(OLD, OLD), (DropSnapshots((1, 1), None),)),
    "a node missed the last restart": (inherited(LAST, NEXT), (DropSnapshots((1, 3), NEXT),)),
    "storage knows a later generation": (inherited(LAST, LAST, catalog=stored_by("job-x")), (DropSnapshots((1, 3), None),)),
    "but of another job": (inherited(LAST, LAST, catalog=stored_by("job-y")), ()),
    "storage knows a rollback": (inherited(LAST, LAST, catalog=stored_by("job-x", 3, True)), (DropSnapshots((1, 3), None),)),
    "only its mark shows it": (inherited(LAST, LAST, after_rollbacks=(1, 4)), (DropSnapshots((1, 3), None),)),
    "the mark is older": (inherited(LAST, LAST, after_rollbacks=(1, 3)), ()),
    "nothing is inherited": (inherited(SnapshotLineage((3, 4)), SnapshotLineage((3, 6))), ()),
}


@pytest.mark.parametrize(("seen", "drops"), DROPS.values(), ids=DROPS)
def test_what_is_dropped(seen: GroupObservation, drops: tuple[DropSnapshots, ...]) -> None:
    assert drop_stale_snapshots(HEIR, seen) == drops


@pytest.mark.parametrize(("generation", "drops"), [(2, ()), (3, (DropSnapshots((1, 3), None),))])
def test_a_rollback_abandons_the_generations_up_to_its_own(generation: int, drops: tuple[DropSnapshots, ...]) -> None:
    heir = HEIR.with_protection(rollbacks=(Rollback("non_finite", 1, generation, 10, 30, is_done=True),))
    assert drop_stale_snapshots(heir, inherited(LAST, LAST)) == drops


ENDED = RunEnded("job-x", 1, 3, Outcome.SUCCEEDED, Reason.COMPLETED, "done", NOW - 60, None)
CHOICES = {
    "stale nodes first": (inherited(OLD, LAST, catalog=()), "DroppingStaleSnapshots"),
    "then storage": (inherited(LAST, LAST), "ReadingCatalog"),
    "memory is newer": (inherited(LAST, LAST, catalog=(found(30),)), "Launching"),
    "storage is newer": (inherited(LAST, LAST, catalog=(found(50),)), "ReadingCheckpoint"),
    "the run had ended": (inherited(LAST, LAST, catalog=(), run_ended=ENDED), "Completed"),
}


@pytest.mark.parametrize(("seen", "reason"), CHOICES.values(), ids=CHOICES)
def test_what_is_restored(seen: GroupObservation, reason: str) -> None:
    assert decide_group(HEIR, seen, NOW).reason == reason
