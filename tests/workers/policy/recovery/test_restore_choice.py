"""Where the next generation gets its state: contents of nodes and storage -> the source to use, read or skip, and the reason."""

from typing import Any

import pytest

from keepstep.protocol.report import Source
from tests.workers.make import (
    GENERATION,
    MEMORY_40,
    NO_RESTORE,
    NOW,
    STORAGE_30,
    catalog_entry,
    checkpoint_problem,
    committed,
    event_reasons,
    group,
    idle,
    launch,
    observe,
    observe_snapshots,
    spec,
    state_actions_reason,
    status,
)
from workers.contract.agent_messages import RestoreOrder, RestoreRejection
from workers.contract.messages import Outcome, RunEnded
from workers.policy.machine import decide_group
from workers.policy.model.actions import ReadCatalog, StageCheckpoint
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Ended, Launching, Restoring, State
from workers.policy.recovery.restore_choice import STORAGE_S


@pytest.mark.parametrize(
    ("seen", "changes", "state", "actions", "reason"),
    [
        pytest.param(
            observe_snapshots((39, 40), (40,)),
            {},
            Launching,
            launch(MEMORY_40),
            "Launching",
            id="memory is newest, storage is not read",
        ),
        pytest.param(
            observe_snapshots((39, 40), (38, 39)),
            {},
            Launching,
            launch(RestoreOrder(Source.MEMORY, 39)),
            "Launching",
            id="torn snapshot, the step before it",
        ),
        pytest.param(
            observe_snapshots((40,), (40,)),
            {"checkpoints": (committed(40),)},
            Launching,
            launch(MEMORY_40),
            "Launching",
            id="memory as new as storage",
        ),
        pytest.param(
            observe_snapshots((20,), (20,)),
            {"checkpoints": (committed(30),)},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "ReadingCatalog",
            id="memory older than the committed one",
        ),
        pytest.param(
            observe_snapshots((20,), (20,), catalog=(catalog_entry(30), catalog_entry(10))),
            {"checkpoints": (committed(30),)},
            Restoring,
            (StageCheckpoint(catalog_entry(30).url),),
            "ReadingCheckpoint",
            id="storage newer than memory",
        ),
        pytest.param(
            observe_snapshots((20,), (20,), catalog=(catalog_entry(30, "torn"), catalog_entry(10))),
            {"checkpoints": (committed(30),)},
            Launching,
            launch(RestoreOrder(Source.MEMORY, 20)),
            "Launching",
            id="the newer one in storage is bad",
        ),
        pytest.param(idle(), {}, Restoring, (ReadCatalog(NOW - 10),), "ReadingCatalog", id="nothing in memory"),
        pytest.param(
            idle(catalog=(catalog_entry(30),)),
            {},
            Restoring,
            (StageCheckpoint(catalog_entry(30).url),),
            "ReadingCheckpoint",
            id="from storage",
        ),
        pytest.param(
            idle(catalog=(catalog_entry(30),), staged={catalog_entry(30).url: None}),
            {},
            Launching,
            launch(STORAGE_30),
            "Launching",
            id="staged already",
        ),
        pytest.param(
            idle(catalog=(catalog_entry(36, "truncated"), catalog_entry(30))),
            {},
            Restoring,
            (StageCheckpoint(catalog_entry(30).url),),
            "ReadingCheckpoint",
            id="torn newest",
        ),
        pytest.param(
            idle(catalog=(catalog_entry(36), catalog_entry(30))),
            {"excluded": (catalog_entry(36, "flipped"),)},
            Restoring,
            (StageCheckpoint(catalog_entry(30).url),),
            "ReadingCheckpoint",
            id="a checkpoint that was found damaged before is skipped",
        ),
        pytest.param(idle(catalog=(catalog_entry(36, "a"), catalog_entry(30, "b"))), {}, Ended, (), "NoValidCheckpoint", id="all damaged"),
        pytest.param(
            idle(catalog=()),
            {"excluded": (catalog_entry(30, "b"),)},
            Ended,
            (),
            "NoValidCheckpoint",
            id="the only one was found bad",
        ),
        pytest.param(
            idle(catalog=(catalog_entry(36, "EIO", RestoreRejection.UNREADABLE), catalog_entry(30))),
            {},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "CheckpointUnreadable",
            id="the newest cannot be read now",
        ),
        pytest.param(
            observe_snapshots((20,), (20,), catalog=(catalog_entry(36, "EIO", RestoreRejection.UNREADABLE),)),
            {"checkpoints": (committed(36),)},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "CheckpointUnreadable",
            id="an unreadable checkpoint is not skipped for an older state in memory",
        ),
        pytest.param(
            idle(catalog=(catalog_entry(36, "format 99", RestoreRejection.UNSUITED), catalog_entry(30))),
            {},
            Ended,
            (),
            "NoValidCheckpoint",
            id="the newest checkpoint has an unknown format",
        ),
        pytest.param(idle(catalog=()), {}, Launching, launch(NO_RESTORE), "Launching", id="nothing anywhere"),
        pytest.param(
            idle(catalog_problem="EIO"),
            {},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "ReadingCatalog",
            id="storage away, tried again",
        ),
    ],
)
def test_a_restart_takes_the_newest_valid_state_from_memory_or_storage(
    seen: GroupObservation, changes: dict[str, Any], state: type[State], actions: Any, reason: str
) -> None:
    decision = decide_group(group(Restoring(NOW - 10), **changes), seen, NOW)
    assert state_actions_reason(decision) == (state, actions, reason)
    assert decision.look_again_at == (None if state is Ended else NOW + 1)


def test_a_torn_checkpoint_is_skipped_with_an_event_once() -> None:
    seen = idle(catalog=(catalog_entry(36, "truncated"), catalog_entry(30)))
    first = decide_group(group(Restoring(NOW - 10)), seen, NOW)
    assert event_reasons(first) == ["StateUnusable"]
    assert "step 36" in first.group.event_log.events[0].message
    assert event_reasons(decide_group(first.group.enter(Restoring(NOW)), seen, NOW)) == ["StateUnusable"]


def test_storage_that_stays_away_loses_the_group() -> None:
    decision = decide_group(group(Restoring(NOW - STORAGE_S - 1)), idle(catalog_problem="OSError: EIO"), NOW)
    assert state_actions_reason(decision) == (Ended, (), "StorageUnavailable")
    assert (decision.group.ending.outcome, decision.group.ending.message) == (Outcome.LOST, "checkpoints cannot be listed: OSError: EIO")


def test_a_checkpoint_that_reads_badly_on_one_node_is_replaced_by_the_one_before() -> None:
    url = catalog_entry(36).url
    seen = observe(
        status(0, staged={url: None}),
        status(1, staged={url: checkpoint_problem("checksum")}),
        catalog=(catalog_entry(36), catalog_entry(30)),
    )
    decision = decide_group(group(Restoring(NOW - 10, RestoreOrder(Source.STORAGE, 36, url))), seen, NOW)
    assert state_actions_reason(decision) == (Restoring, (StageCheckpoint(catalog_entry(30).url),), "ReadingCheckpoint")
    assert decision.group.inventory.excluded == (catalog_entry(36, "checksum"),)
    assert event_reasons(decision) == ["StateUnusable"]


STAGING_36 = group(Restoring(NOW - 10, RestoreOrder(Source.STORAGE, 36, catalog_entry(36).url)))


def staged_36(*problems: RestoreRejection | None) -> GroupObservation:
    agents = [
        status(n, staged={catalog_entry(36).url: kind and checkpoint_problem(f"it says {kind}", kind)}) for n, kind in enumerate(problems)
    ]
    return observe(*agents, catalog=(catalog_entry(36), catalog_entry(30)))


@pytest.mark.parametrize(
    ("problems", "outcome", "reason"),
    [
        pytest.param((None, RestoreRejection.NO_ROOM), Outcome.LOST, "CannotStart", id="another node may have room"),
        pytest.param(
            (RestoreRejection.UNSUITED, RestoreRejection.UNSUITED),
            Outcome.FAILED,
            "NoValidCheckpoint",
            id="the checkpoint does not suit the job",
        ),
        pytest.param(
            (RestoreRejection.UNREADABLE, RestoreRejection.NO_ROOM),
            Outcome.LOST,
            "CannotStart",
            id="no room on one node outweighs a read error on another",
        ),
    ],
)
def test_a_valid_checkpoint_that_cannot_be_staged_is_not_marked_damaged(problems: Any, outcome: Outcome, reason: str) -> None:
    """An older one would lose steps that are there."""
    decision = decide_group(STAGING_36, staged_36(*problems), NOW)
    assert state_actions_reason(decision) == (Ended, (), reason)
    assert (decision.group.ending.outcome, decision.group.inventory.checks, decision.group.inventory.excluded) == (outcome, (), ())
    assert decision.group.ending.message.startswith(f"step 36 at {catalog_entry(36).url}: it says ")


def test_a_checkpoint_that_storage_does_not_give_is_asked_for_again_then_the_group_is_lost() -> None:
    away = staged_36(None, RestoreRejection.UNREADABLE)
    first = decide_group(STAGING_36, away, NOW)
    again = decide_group(first.group, away, NOW + STORAGE_S)
    for decision in (first, again):
        assert state_actions_reason(decision) == (Restoring, (StageCheckpoint(catalog_entry(36).url),), "CheckpointUnreadable")
        assert event_reasons(decision) == ["StateUnusable"]
    late = decide_group(again.group, away, NOW + STORAGE_S + 0.1)
    assert state_actions_reason(late) == (Ended, (), "StorageUnavailable")
    assert (late.group.ending.outcome, late.group.inventory.checks, late.group.inventory.excluded) == (Outcome.LOST, (), ())
    assert state_actions_reason(decide_group(again.group, staged_36(None, None), NOW + 50))[0] == Launching


def test_staging_waits_for_every_node() -> None:
    url = catalog_entry(30).url
    decision = decide_group(group(Restoring(NOW - 10, STORAGE_30)), observe(status(0, staged={url: None}), status(1)), NOW)
    assert state_actions_reason(decision) == (Restoring, (StageCheckpoint(url),), "ReadingCheckpoint")


@pytest.mark.parametrize(("given", "made"), [(spec(committed_step=30), ()), (spec(), (committed(30),))])
def test_a_job_does_not_start_from_zero_when_storage_lost_its_checkpoints(given: Any, made: Any) -> None:
    after = decide_group(group(Restoring(NOW - 10), given=given, checkpoints=made), idle(catalog=()), NOW).group
    assert (after.ending.outcome, after.ending.reason) == (Outcome.FAILED, "NoValidCheckpoint")
    assert "the checkpoint of step 30 is missing" in after.ending.message


def test_a_folder_that_belongs_to_another_ends_the_attempt_with_the_reason() -> None:
    decision = decide_group(group(Restoring(NOW - 10)), idle(folder_refusal="/s belongs to job b"), NOW)
    assert state_actions_reason(decision) == (Ended, (), "CannotStart")
    assert (decision.group.ending.outcome, decision.group.ending.message) == (Outcome.FAILED, "/s belongs to job b")


@pytest.mark.parametrize("catalog", [(), (catalog_entry(30),)])
def test_a_run_that_ended_before_its_cluster_was_lost_is_not_restarted(catalog: Any) -> None:
    past = RunEnded("job-x", 1, GENERATION, Outcome.SUCCEEDED, "Completed", "all 2 ranks exited with code 0", NOW - 3600)
    decision = decide_group(group(Restoring(NOW - 10)), idle(catalog=catalog, run_ended=past), NOW)
    assert state_actions_reason(decision) == (Ended, (), "Completed")
    over = decision.group
    assert (type(over.state), over.ending.outcome, over.ending.ended_at) == (Ended, Outcome.SUCCEEDED, NOW - 3600)
    assert over.ending.message == 'the job had already ended when its cluster was lost: "all 2 ranks exited with code 0"'


def test_a_checkpoint_that_fails_to_read_is_marked_damaged() -> None:
    """Even if only the manifest shows the damage, so that the lists show it too."""
    seen = idle(catalog=(catalog_entry(36, "truncated"), catalog_entry(30)), staged={catalog_entry(30).url: checkpoint_problem("flipped")})
    group_ = decide_group(group(Restoring(NOW - 10)), seen, NOW).group
    assert {c.url: c.problem for c in group_.inventory.checks} == {catalog_entry(36).url: "truncated", catalog_entry(30).url: "flipped"}
    assert group_.inventory.damaged_urls == {catalog_entry(36).url, catalog_entry(30).url}
