"""When a base checkpoint is written and restored, and what retention keeps after a resume has differed."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import Source
from keepstep.protocol.verification import SketchHeader
from tests.workers.make import GENERATION, LEFT, NOW, committed, group, held, look, status
from workers.contract.agent_messages import CatalogEntry, CheckpointProblem, RestoreOrder, RestoreRejection
from workers.contract.messages import Outcome, Vacate
from workers.policy.checkpoints.final_checkpoint import FINAL_SAVE_S, save_final_checkpoint
from workers.policy.checkpoints.retention import plan_pruning
from workers.policy.model.checkpoint_actions import CheckpointState, SaveCheckpoint, TaskFailed
from workers.policy.model.group import CoordinatorState, Group
from workers.policy.model.group_state import EndRequest
from workers.policy.model.observation import GroupObservation
from workers.policy.restart import decide_group

SKETCH = SketchHeader(39, 40, GENERATION, 2, 1.0, None)
NODES = [status(node, own_snapshots=(held(node, 39), held(node, 40)), sketches=(SKETCH,)) for node in (0, 1)]
SAVED = group(CoordinatorState.SAVING, checkpoints=(committed(40),), checkpointing=CheckpointState(read_back=committed(40).url))
SUSPEND = EndRequest(NOW, 30, save=True, will_resume=True)
SUSPENDING = replace(SAVED, end_request=SUSPEND)
SAVE_BASE = SaveCheckpoint(GENERATION, 39, is_base=True)
STOPPED = look(*NODES)
WRITING = replace(STOPPED, tasks=frozenset({SAVE_BASE}))


@pytest.mark.parametrize(
    ("before", "seen", "expected"),
    [
        pytest.param(SUSPENDING, STOPPED, (SAVE_BASE,), id="suspend"),
        pytest.param(SUSPENDING.with_stored(checkpoints=()), STOPPED, (SaveCheckpoint(GENERATION, 40, last=True),), id="the newest first"),
        pytest.param(SAVED.with_membership(vacate=Vacate("", whole=True)), STOPPED, (SAVE_BASE,), id="preemption"),
        pytest.param(SAVED.with_membership(vacate=Vacate("", whole=True, urgent=True)), STOPPED, None, id="urgent preemption"),
        pytest.param(replace(SAVED, end_request=EndRequest(NOW, 30, save=True)), STOPPED, None, id="cancel"),
        pytest.param(replace(SUSPENDING, stage=CoordinatorState.FINISHING), STOPPED, None, id="finished"),
        pytest.param(SUSPENDING.with_result(outcome=Outcome.FAILED), STOPPED, None, id="failed"),
        pytest.param(SUSPENDING, look(NODES[0], replace(NODES[1], own_snapshots=(held(1, 40),))), None, id="a rank lacks the step"),
        pytest.param(SUSPENDING, look(NODES[0], LEFT), None, id="a node is lost"),
        pytest.param(SUSPENDING, WRITING, (), id="it waits for the write"),
        pytest.param(replace(SUSPENDING, stage_since=NOW - FINAL_SAVE_S - 1), WRITING, None, id="but not forever"),
        pytest.param(replace(SAVED, end_request=SUSPEND.merge(30, save=True)), WRITING, None, id="nor after a cancel"),
    ],
)
def test_when_a_base_is_written(before: Group, seen: GroupObservation, expected: Any) -> None:
    assert save_final_checkpoint(before, seen, NOW) == expected


def test_a_failed_base_does_not_count_as_a_failed_save() -> None:
    before = SAVED.with_membership(vacate=Vacate("", whole=True))
    after = decide_group(before, replace(STOPPED, task_results=(TaskFailed(SAVE_BASE, "the disk is full"),)), NOW).group
    assert (after.result.reason, after.result.unsaved, after.checkpointing.failures) == ("Preempted", None, 0)
    assert "will not be verified" in after.event_log.events[-1].message


NEWEST = CatalogEntry("newest", 40, world_size=2, base=CatalogEntry("base", 39))
STARTING = group(CoordinatorState.LOCATING, started_at=None)


def decide(before: Group, newest: CatalogEntry = NEWEST, **of_nodes: Any) -> Group:
    return decide_group(before, replace(look(status(0, **of_nodes), status(1, **of_nodes)), catalog=(newest,)), NOW).group


def test_a_base_gets_one_try_and_the_newest_checkpoint_stays_the_newest() -> None:
    staging = decide(STARTING)
    assert (staging.restore, staging.checkpoint_step) == (RestoreOrder(Source.STORAGE, 39, "base", newest_step=40), 40)
    plain = RestoreOrder(Source.STORAGE, 40, "newest")
    assert decide(staging.enter_stage(CoordinatorState.LOCATING, NOW)).restore == plain
    assert decide(replace(staging, stage_since=NOW - staging.spec.timeouts.start_s - 1)).restore == plain
    for why in RestoreRejection:
        assert decide(staging, staged={"base": CheckpointProblem(why, "a problem")}).restore == plain


def test_no_step_is_repeated_with_another_number_of_ranks() -> None:
    assert decide(STARTING, replace(NEWEST, world_size=4)).restore == RestoreOrder(Source.STORAGE, 40, "newest", 4)


@pytest.mark.parametrize(
    ("kept_step", "earlier", "kept"), [(None, (), []), (20, (), ["20"]), (None, (10, 15), ["10"]), (40, (10, 20, 30), ["40", "10"])]
)
def test_retention_keeps_the_first_and_the_newest_kept_step(kept_step: int | None, earlier: tuple[int, ...], kept: list[str]) -> None:
    urls = ["70", "60", "50", "40", "30", "20 again", "20", "10"]
    found = [CatalogEntry(url, int(url[:2])) for url in urls]
    removed = plan_pruning(SAVED.with_stored(kept_step=kept_step), "70", found, earlier, older=0)
    assert [url for url in urls if url not in removed] == ["70", "60", "50", *kept]
