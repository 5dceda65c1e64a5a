"""What a lost rank and a lost node would cost, from what the nodes report."""

from dataclasses import astuple, replace

import pytest

from keepstep.common.formatting import describe_lost_work
from orchestrator.jobs.model.pace import JobPace, ProgressTotals, SnapshotLag
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.work_at_risk import estimate_work_at_risk
from orchestrator.jobs.rules.lifecycle.transitions import decide_job
from tests.orchestrator.make import NOW, ROOTS, attempt, group_view, job
from tests.workers.make import rank
from workers.contract.messages import SafeSteps

TWO_SECONDS_PER_STEP = JobPace(ProgressTotals(10, 20), ProgressTotals(10, 20))


@pytest.mark.parametrize(
    ("nodes", "checkpoint", "expected"),
    [
        ([SafeSteps(40, 40, 39), SafeSteps(43, 43, 42)], 30, [(0, 0, "memory"), (1, 2, "peer")]),  # the second report is newer
        ([SafeSteps(40, 38, 38), SafeSteps(40, 39, 0)], 30, [(2, 4, "memory"), (10, 20, "storage")]),
        ([SafeSteps(40, 40, 0)], None, [(0, 0, "memory"), (40, 80, "none")]),
        ([SafeSteps(40, 0, 0)], 30, [(10, 20, "storage")] * 2),
        ([SafeSteps(40, 20, 20)], 30, [(10, 20, "memory"), (10, 20, "storage")]),  # the checkpoint's snapshot is still there
        ([SafeSteps(40, 40, None), SafeSteps(0, None, 40)], None, [(0, 0, "memory"), (0, 0, "peer")]),  # the second node only serves
        ([SafeSteps(40, 40, 40), None], 30, []),
    ],
)
def test_a_lost_rank_and_a_lost_node_cost_the_steps_since_their_newest_safe_state(
    nodes: list[SafeSteps | None], checkpoint: int | None, expected: list[tuple[int, float, str]]
) -> None:
    view = group_view(ranks=tuple(rank(number, safe=safe) for number, safe in enumerate(nodes)), step=40, checkpoint_step=checkpoint)
    running = decide_job(
        job(JobState.RUNNING, attempt=1, started_at=NOW - 80, pace=TWO_SECONDS_PER_STEP), attempt(), view, False, NOW, ROOTS
    ).job
    assert [*map(astuple, estimate_work_at_risk(running) or ())] == [(*loss, False) for loss in expected]


@pytest.mark.parametrize(("machines", "survives"), [("aa", False), ("aab", False), ("aabb", True), ("ab", True)])
def test_a_job_says_if_it_cannot_survive_the_loss_of_a_machine(machines: str, survives: bool) -> None:
    ranks = [rank(number, safe=SafeSteps(40, 40, 40), node_name=name) for number, name in enumerate(machines)]
    _, loss = estimate_work_at_risk(
        job(JobState.RUNNING, attempt=1, step=40, pace=replace(TWO_SECONDS_PER_STEP, behind=SnapshotLag.of(ranks)))
    )
    assert (loss.source == "peer", "share one machine" not in describe_lost_work(*astuple(loss))) == (survives, survives)
