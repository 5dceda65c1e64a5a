"""The plan over many jobs at once."""

from orchestrator.costs.model import AttemptMeter
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.jobs.model.states import JobState, Stop, StopCause
from orchestrator.jobs.rules.plan import plan_jobs
from tests.orchestrator.make import NOW, ROOTS, attempt, group_view, job, node

A, B, C = "job-aaaaaaaaaaaa", "job-bbbbbbbbbbbb", "job-cccccccccccc"


def test_a_job_with_a_broken_ledger_is_still_managed() -> None:
    cancelled = job(JobState.RUNNING, A, attempt=1, stop=Stop(StopCause.CANCEL))
    decided = plan_jobs(ClusterView((cancelled,), {A: attempt(meter=AttemptMeter(()))}, {(A, 1): group_view()}, (node("n1"),)), NOW, ROOTS)
    assert list(decided.broken) == [A]
    assert [step.job.state for step in decided.updates] == [JobState.CANCELLING]


def test_an_earlier_reason_survives_a_pass_without_an_answer() -> None:
    waits = job(id=B, reason="WaitingForRoom", message="needs more")
    new = job(id=C)
    steps = {s.job.id: s for s in plan_jobs(ClusterView((waits, new), {}, {}, None), NOW, ROOTS).updates}
    assert B not in steps
    assert steps[C].job.reason == "Unreachable"
