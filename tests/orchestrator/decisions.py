"""Helpers that run a lifecycle decision and summarize its result."""

from collections.abc import Iterable, Sequence
from typing import Any

from orchestrator.jobs.model.actions import AssignGroup, CreateGroup, JobUpdate, ReconcilerAction, RemoveGroup
from orchestrator.jobs.model.entities import Attempt, ClusterView, GroupView, Job
from orchestrator.jobs.model.states import AttemptState, Stop, StopCause
from orchestrator.jobs.model.states import AttemptState as A
from orchestrator.jobs.model.states import JobState as S
from orchestrator.jobs.rules.lifecycle.transitions import decide_job
from orchestrator.nodes.model.node import Node
from orchestrator.scheduling.model import CPUS, GPUS, MEMORY
from orchestrator.scheduling.rules.pool import NodeCapacity
from orchestrator.scheduling.rules.queue import decide_queue
from tests.orchestrator.make import NOW, ROOTS, absent, attempt, group_view, job, node
from workers.contract.group_spec import EndOrder
from workers.contract.messages import GroupPhase, NodePlace, Outcome

CANCEL = {"stop": Stop(StopCause.CANCEL), "attempt": 1}
GONE = absent(for_s=3.0)
REMOVE, END = RemoveGroup("job-aaaaaaaaaaaa", 1), EndOrder(30, save=True)
END_TO_RESUME = EndOrder(30, save=True, will_resume=True)
SUSPEND = {"stop": Stop(StopCause.SUSPEND), "attempt": 1}
ENDING_ATTEMPT = attempt(A.ENDING)


def decide(job: Job, attempt: Attempt | None, view: GroupView | None, removed: bool = False, now: float = NOW) -> JobUpdate:
    return decide_job(job, attempt, view, removed, now, ROOTS)


def _summarize_action(action: ReconcilerAction) -> object:
    if isinstance(action, AssignGroup):
        return action.assignment.end
    return "create" if isinstance(action, CreateGroup) else action


def summarize(decision: JobUpdate) -> tuple[Any, ...]:
    """Return (job state, job reason, attempt state, *actions)."""
    actions = map(_summarize_action, decision.actions)
    return (decision.job.state, decision.job.reason, decision.attempt.state if decision.attempt else None, *actions)


def running(**changes: Any) -> Job:
    return job(S.RUNNING, **{"reason": "Training", "message": "so it is", "attempt": 1, "started_at": NOW - 40, **changes})


def ended_view(outcome: Outcome, **changes: Any) -> GroupView:
    return group_view(GroupPhase.ENDED, outcome=outcome, **{"reason": "Completed", "ended_at": NOW - 5, **changes})


def schedule_on(jobs: Sequence[Job], nodes: Sequence[NodeCapacity] | None, avoided: Iterable[str] = ()) -> dict[str, Any]:
    """Return the scheduler's answers on nodes without jobs of ours. The job "a" has lost an attempt on the ``avoided`` nodes."""
    made = None if nodes is None else tuple(map(_node, nodes))
    lost = attempt(AttemptState.ENDED, job_id="a", outcome=Outcome.LOST, nodes=tuple(NodePlace(0, name) for name in avoided))
    answers = decide_queue(ClusterView(tuple(jobs), {"a": lost}, {}, made), jobs, NOW).answers
    return {one.id: answers[one.id] for one in jobs}


def _node(capacity: NodeCapacity) -> Node:
    total, free = capacity.total, capacity.free
    return node(
        capacity.id, total[CPUS], int(total[GPUS]), total[MEMORY], free_cpus=free[CPUS], free_gpus=free[GPUS], labels=capacity.labels
    )
