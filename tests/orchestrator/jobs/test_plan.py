"""The plan over many jobs at once."""

from __future__ import annotations

from dataclasses import replace

from orchestrator.costs.model.periods import AttemptMeter
from orchestrator.jobs.model.actions import CreateGroup, RemoveGroup
from orchestrator.jobs.model.entities import ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.model.stops import Stop, StopCause
from orchestrator.jobs.rules.plan import plan_jobs
from tests.orchestrator.make import NOW, ROOTS, SILENT, attempt, job, node, seen

A, B, C = "job-aaaaaaaaaaaa", "job-bbbbbbbbbbbb", "job-cccccccccccc"


def test_one_bad_job_does_not_block_others() -> None:
    bad = replace(job(JobState.RUNNING, A, attempt=1), spec=None)  # type: ignore[arg-type]
    world = ClusterView((bad, job(id=B)), {A: attempt()}, {(A, 1): seen()}, (node("n1"),))
    decided = plan_jobs(world, NOW, ROOTS)
    assert list(decided.broken) == [A]
    assert [(s.job.id, s.job.state) for s in decided.updates] == [(B, JobState.STARTING)]


def test_a_job_with_a_broken_ledger_is_still_managed() -> None:
    cancelled = job(JobState.RUNNING, A, attempt=1, stop=Stop(StopCause.CANCEL))
    decided = plan_jobs(ClusterView((cancelled,), {A: attempt(meter=AttemptMeter(()))}, {(A, 1): seen()}, (node("n1"),)), NOW, ROOTS)
    assert list(decided.broken) == [A]
    assert [step.job.state for step in decided.updates] == [JobState.CANCELLING]


def test_a_job_gets_one_step_and_capacity_in_order() -> None:
    young, old = job(id=B, created_at=NOW), job(id=C, created_at=NOW - 9)
    world = ClusterView((young, old), {}, {}, (node("n1", cpus=1),))
    steps = {s.job.id: s for s in plan_jobs(world, NOW, ROOTS).updates}
    assert len(steps) == 2
    assert [isinstance(a, CreateGroup) for a in steps[C].actions] == [True]
    assert (steps[B].job.reason, steps[B].actions) == ("WaitingForRoom", ())


def test_a_cancelled_job_takes_no_capacity() -> None:
    world = ClusterView((job(id=B, stop=Stop(StopCause.CANCEL), created_at=1.0), job(id=C)), {}, {}, (node("n1", cpus=1),))
    steps = {s.job.id: s.job.state for s in plan_jobs(world, NOW, ROOTS).updates}
    assert steps == {B: JobState.CANCELLED, C: JobState.STARTING}


def test_an_earlier_reason_survives_a_pass_without_an_answer() -> None:
    waits = job(id=B, reason="WaitingForRoom", message="needs more")
    new = job(id=C)
    steps = {s.job.id: s for s in plan_jobs(ClusterView((waits, new), {}, {}, None), NOW, ROOTS).updates}
    assert B not in steps
    assert steps[C].job.reason == "Unreachable"


def test_strays_are_swept_and_the_next_look_is_known() -> None:
    running: Job = job(JobState.RUNNING, A, attempt=1)
    world = ClusterView((running,), {A: attempt(AttemptState.ACTIVE)}, {(A, 1): SILENT}, (), orphaned_groups=frozenset({(B, 1)}))
    decided = plan_jobs(world, NOW, ROOTS)
    assert decided.stray_removals == (RemoveGroup(B, 1),)
    assert decided.look_again_at == NOW + 10
