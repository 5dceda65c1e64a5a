"""A changed restart policy reaches a running group, whatever that is doing."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.jobs.model.actions import AssignGroup
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.plan import plan_jobs
from tests.orchestrator.make import NOW, ROOTS, attempt, group_view, job, node, spec
from workers.contract.group_spec import Revision
from workers.contract.messages import GroupPhase, NodeReport


def plan_revisions(phase: GroupPhase, **reported: Any) -> tuple[str, list[Revision | None]]:
    """Return the reason of a job that was changed once, and the revisions that its group is sent."""
    changed = job(JobState.RUNNING, attempt=1, spec=spec(restart={"max_infrastructure": 77}))
    changed = replace(changed, scheduling=replace(changed.scheduling, revision=1))
    view = group_view(phase, nodes=NodeReport(frozenset({0}), 1), **reported)
    cluster = ClusterView((changed,), {changed.id: attempt()}, {(changed.id, 1): view}, (node("n1"),))
    (update,) = plan_jobs(cluster, NOW, ROOTS).updates
    return update.job.reason, [action.assignment.revision for action in update.actions if isinstance(action, AssignGroup)]


@pytest.mark.parametrize("phase", [GroupPhase.RUNNING, GroupPhase.RECOVERING, GroupPhase.ENDING])
def test_a_group_that_waits_for_storage_gets_the_change(phase: GroupPhase) -> None:
    reason, (revision,) = plan_revisions(phase, waits_for_storage=True, revision=0)
    assert reason == Reason.STORAGE_UNAVAILABLE
    assert (revision.number, revision.restart.max_infrastructure) == (1, 77)


def test_a_group_that_has_the_change_is_sent_nothing() -> None:
    assert plan_revisions(GroupPhase.RECOVERING, waits_for_storage=True, revision=1) == (Reason.STORAGE_UNAVAILABLE, [])
