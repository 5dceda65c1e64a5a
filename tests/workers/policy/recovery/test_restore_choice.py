"""Where the next generation gets its state: contents of nodes and storage -> the source to use, read or skip, and the reason."""

from __future__ import annotations

from typing import Any

import pytest

from keepstep.protocol.report import Source
from tests.workers.make import (
    GENERATION,
    MEMORY_40,
    NOTHING,
    NOW,
    STORAGE_30,
    committed,
    event_reasons,
    found,
    group,
    idle,
    launch,
    look,
    short,
    spec,
    status,
    unfit,
    with_memory,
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
            with_memory((39, 40), (40,)),
            {},
            Launching,
            launch(MEMORY_40),
            "Launching",
            id="memory is newest, storage is not read",
        ),
        pytest.param(
            with_memory((39, 40), (38, 39)),
            {},
            Launching,
            launch(RestoreOrder(Source.MEMORY, 39)),
            "Launching",
            id="torn snapshot, the step before it",
        ),
        pytest.param(
            with_memory((40,), (40,)),
            {"checkpoints": (committed(40),)},
            Launching,
            launch(MEMORY_40),
            "Launching",
            id="memory as new as storage",
        ),
        pytest.param(
            with_memory((20,), (20,)),
            {"checkpoints": (committed(30),)},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "ReadingCatalog",
            id="memory older than the committed one",
        ),
        pytest.param(
            with_memory((20,), (20,), catalog=(found(30), found(10))),
            {"checkpoints": (committed(30),)},
            Restoring,
            (StageCheckpoint(found(30).url),),
            "ReadingCheckpoint",
            id="storage newer than memory",
        ),
        pytest.param(
            with_memory((20,), (20,), catalog=(found(30, "torn"), found(10))),
            {"checkpoints": (committed(30),)},
            Launching,
            launch(RestoreOrder(Source.MEMORY, 20)),
            "Launching",
            id="the newer one in storage is bad",
        ),
        pytest.param(idle(), {}, Restoring, (ReadCatalog(NOW - 10),), "ReadingCatalog", id="nothing in memory"),
        pytest.param(
            idle(catalog=(found(30),)),
            {},
            Restoring,
            (StageCheckpoint(found(30).url),),
            "ReadingCheckpoint",
            id="from storage",
        ),
        pytest.param(
            idle(catalog=(found(30),), staged={found(30).url: None}),
            {},
            Launching,
            launch(STORAGE_30),
            "Launching",
            id="staged already",
        ),
        pytest.param(
            idle(catalog=(found(36, "truncated"), found(30))),
            {},
            Restoring,
            (StageCheckpoint(found(30).url),),
            "ReadingCheckpoint",
            id="torn newest",
        ),
        pytest.param(
            idle(catalog=(found(36), found(30))),
            {"excluded": (found(36, "flipped"),)},
            Restoring,
            (StageCheckpoint(found(30).url),),
            "ReadingCheckpoint",
            id="a checkpoint that was found damaged before is skipped",
        ),
        pytest.param(idle(catalog=(found(36, "a"), found(30, "b"))), {}, Ended, (), "NoValidCheckpoint", id="all damaged"),
        pytest.param(
            idle(catalog=()),
            {"excluded": (found(30, "b"),)},
            Ended,
            (),
            "NoValidCheckpoint",
            id="the only one was found bad",
        ),
        pytest.param(
            idle(catalog=(found(36, "EIO", RestoreRejection.UNREADABLE), found(30))),
            {},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "CheckpointUnreadable",
            id="the newest cannot be read now",
        ),
        pytest.param(
            with_memory((20,), (20,), catalog=(found(36, "EIO", RestoreRejection.UNREADABLE),)),
            {"checkpoints": (committed(36),)},
            Restoring,
            (ReadCatalog(NOW - 10),),
            "CheckpointUnreadable",
            id="an unreadable checkpoint is not skipped for an older state in memory",
        ),
        pytest.param(
            idle(catalog=(found(36, "format 99", RestoreRejection.UNSUITED), found(30))),
            {},
            Ended,
            (),
            "NoValidCheckpoint",
            id="the newest checkpoint has an unknown format",
        ),
        pytest.param(idle(catalog=()), {}, Launching, launch(NOTHING), "Launching", id="nothing anywhere"),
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
    assert short(decision) == (state, actions, reason)
    assert decision.look_again_at == (None if state is Ended else NOW + 1)


def test_a_torn_checkpoint_is_skipped_with_an_event_once() -> None:
    seen = idle(catalog=(found(36, "truncated"), found(30)))
    first = decide_group(group(Restoring(NOW - 10)), seen, NOW)
    assert event_reasons(first) == ["StateUnusable"]
    assert "step 36" in first.group.event_log.events[0].message
    assert event_reasons(decide_group(first.group.enter(Restoring(NOW)), seen, NOW)) == ["StateUnusable"]


def test_storage_that_stays_away_loses_the_group() -> None:
    decision = decide_group(group(Restoring(NOW - STORAGE_S - 1)), idle(catalog_problem="OSError: EIO"), NOW)
    assert short(decision) == (Ended, (), "StorageUnavailable")
    assert (decision.group.ending.outcome, decision.group.ending.message) == (Outcome.LOST, "checkpoints cannot be listed: OSError: EIO")


def test_a_checkpoint_that_reads_badly_on_one_node_is_replaced_by_the_one_before() -> None:
    url = found(36).url
    seen = look(status(0, staged={url: None}), status(1, staged={url: unfit("checksum")}), catalog=(found(36), found(30)))
    decision = decide_group(group(Restoring(NOW - 10, RestoreOrder(Source.STORAGE, 36, url))), seen, NOW)
    assert short(decision) == (Restoring, (StageCheckpoint(found(30).url),), "ReadingCheckpoint")
    assert decision.group.inventory.excluded == (found(36, "checksum"),)
    assert event_reasons(decision) == ["StateUnusable"]


STAGING_36 = group(Restoring(NOW - 10, RestoreOrder(Source.STORAGE, 36, found(36).url)))


def staged_36(*problems: RestoreRejection | None) -> GroupObservation:
    agents = [status(n, staged={found(36).url: kind and unfit(f"it says {kind}", kind)}) for n, kind in enumerate(problems)]
    return look(*agents, catalog=(found(36), found(30)))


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
    assert short(decision) == (Ended, (), reason)
    assert (decision.group.ending.outcome, decision.group.inventory.checks, decision.group.inventory.excluded) == (outcome, (), ())
    assert decision.group.ending.message.startswith(f"step 36 at {found(36).url}: it says ")


def test_a_checkpoint_that_storage_does_not_give_is_asked_for_again_then_the_group_is_lost() -> None:
    away = staged_36(None, RestoreRejection.UNREADABLE)
    first = decide_group(STAGING_36, away, NOW)
    again = decide_group(first.group, away, NOW + STORAGE_S)
    for decision in (first, again):
        assert short(decision) == (Restoring, (StageCheckpoint(found(36).url),), "CheckpointUnreadable")
        assert event_reasons(decision) == ["StateUnusable"]
    late = decide_group(again.group, away, NOW + STORAGE_S + 0.1)
    assert short(late) == (Ended, (), "StorageUnavailable")
    assert (late.group.ending.outcome, late.group.inventory.checks, late.group.inventory.excluded) == (Outcome.LOST, (), ())
    assert short(decide_group(again.group, staged_36(None, None), NOW + 50))[0] == Launching


def test_staging_waits_for_every_node() -> None:
    url = found(30).url
    decision = decide_group(group(Restoring(NOW - 10, STORAGE_30)), look(status(0, staged={url: None}), status(1)), NOW)
    assert short(decision) == (Restoring, (StageCheckpoint(url),), "ReadingCheckpoint")


@pytest.mark.parametrize(("given", "made"), [(spec(committed_step=30), ()), (spec(), (committed(30),))])
def test_a_job_does_not_start_from_zero_when_storage_lost_its_checkpoints(given: Any, made: Any) -> None:
    after = decide_group(group(Restoring(NOW - 10), given=given, checkpoints=made), idle(catalog=()), NOW).group
    assert (after.ending.outcome, after.ending.reason) == (Outcome.FAILED, "NoValidCheckpoint")
    assert "the checkpoint of step 30 is missing" in after.ending.message


def test_a_folder_that_belongs_to_another_ends_the_attempt_with_the_reason() -> None:
    decision = decide_group(group(Restoring(NOW - 10)), idle(folder_refusal="/s belongs to job b"), NOW)
    assert short(decision) == (Ended, (), "CannotStart")
    assert (decision.group.ending.outcome, decision.group.ending.message) == (Outcome.FAILED, "/s belongs to job b")


@pytest.mark.parametrize("catalog", [(), (found(30),)])
def test_a_run_that_ended_before_its_cluster_was_lost_is_not_restarted(catalog: Any) -> None:
    past = RunEnded("job-x", 1, GENERATION, Outcome.SUCCEEDED, "Completed", "all 2 ranks exited with code 0", NOW - 3600)
    decision = decide_group(group(Restoring(NOW - 10)), idle(catalog=catalog, run_ended=past), NOW)
    assert short(decision) == (Ended, (), "Completed")
    over = decision.group
    assert (type(over.state), over.ending.outcome, over.ending.ended_at) == (Ended, Outcome.SUCCEEDED, NOW - 3600)
    assert over.ending.message == 'the job had already ended when its cluster was lost: "all 2 ranks exited with code 0"'


def test_a_checkpoint_that_fails_to_read_is_marked_damaged() -> None:
    """Even if only the manifest shows the damage, so that the lists show it too."""
    seen = idle(catalog=(found(36, "truncated"), found(30)), staged={found(30).url: unfit("flipped")})
    group_ = decide_group(group(Restoring(NOW - 10)), seen, NOW).group
    assert {c.url: c.problem for c in group_.inventory.checks} == {found(36).url: "truncated", found(30).url: "flipped"}
    assert group_.inventory.damaged_urls == {found(36).url, found(30).url}
