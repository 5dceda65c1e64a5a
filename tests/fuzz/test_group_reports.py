"""Whatever agents and coordinators report, the server decides, saves, reads its rows back, and answers."""

import json
import random
from dataclasses import replace
from typing import Any

from pydantic_core import to_jsonable_python

from api.rest.serializers import serialize_attempt, serialize_checkpoint, serialize_event, serialize_incident, serialize_rank
from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import RankPhase, StepTimes
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, ClusterView, GroupPresence, GroupView, Job, TrackedCheckpoint
from orchestrator.jobs.rules.lifecycle.report_validation import validate_views
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.jobs.store.sql_store import _require_readable
from tests.api.conftest import Running, cluster, server  # noqa: F401 (fixtures)
from tests.api.pages.conftest import Visitor, visitor  # noqa: F401
from tests.fuzz.mutations import input_counts, mutate_value, seeded
from tests.orchestrator import make
from tests.orchestrator.database.placed_jobs import NODES, START, PlacedJob, sheet
from tests.workers.make import error
from workers.contract import messages
from workers.contract.messages import FailureClass, FollowUp, GroupPhase, Outcome, RankReport, RankState

NOW = START + 100
JOB = "job-aaaaaaaaaaaa"
PATHS = [
    *(f"/api/v1/jobs/{JOB}{part}" for part in ("", "/events", "/incidents", "/attempts", "/ranks", "/checkpoints", "/ledger")),
    *("/api/v1/jobs", "/metrics", "/jobs", "/api/v1/status", f"/jobs/{JOB}", f"/jobs/{JOB}/incidents/1/0"),
]


def honest_reports() -> list[dict[str, Any]]:
    times, url = StepTimes(50, 50.0, 5.0, 5.0), f"{make.ROOTS.jobs}/{JOB}/checkpoints/step-40"
    moments = dict.fromkeys(("phase_at", "step_at", "started_at", "restored_at", "first_step_at"), NOW - 1)
    rank = RankReport(0, 0, "n0", 0, 1, 9, RankState.RUNNING, RankPhase.STEP, step=50, step_seconds=1.0, restored=30, **moments)
    rank = replace(rank, times=times, recent_times=times, safe=messages.SafeSteps(50, 50, 49), nonfinite=(("loss", 3),), error=error("E"))
    incident = messages.Incident(
        JOB, 1, 0, NOW - 30, "hang", FailureClass.USER, "it hung", FollowUp.RESTART, blamed_rank=0, blamed_node="n0", stacks={0: "main"},
        signal=9, last_step=31, resumed_step=30, lost_steps=1, phases_ms={"detect": 5.0}, recovery_seconds=2.0, recovered_at=NOW - 28,
    )  # fmt: skip
    running = make.report(
        generation=1, ranks=(rank, replace(rank, rank=1, node_index=1, node_id="n1")), step=50, best_step=50, metrics={"loss": 0.5},
        failures=(messages.Failure(NOW - 30, FailureClass.USER, "hang", "hang", 31),), incidents=(incident,), started_at=START + 5,
        events=(messages.GroupEvent(1, NOW, "ResumeDiffers", "it differs", 0, 0),), checks=(messages.CheckpointCheck(url, NOW, None),),
        checkpoints=(messages.CheckpointRecord(JOB, 1, 1, 40, url, 9, 2, 2, NOW, 1.0),), pruned=(f"{url}0",), checkpoint_step=40,
        saving=messages.SaveProgress(50, 1, 9), nodes=messages.NodeReport(frozenset({0, 1}), 2, lineup=frozenset({0, 1})),
        timesheet=sheet(productive=90.0, recovery=10.0, steps=50),
    )  # fmt: skip
    ended = replace(running, phase=GroupPhase.ENDED, outcome=Outcome.LOST, reason=Reason.NODE_LOST, ended_at=NOW)
    reports = to_jsonable_python([running, running, replace(running, phase=GroupPhase.RECOVERING), ended])
    for report in reports:
        report["incidents"][0]["stacks"] = incident.stacks  # JSON has made its keys texts
    return reports


def decide(job: Job, attempt: Attempt, report: Any) -> JobUpdate:
    """A second job waits, so that the scheduler looks at the report too."""
    jobs, attempts = (job, make.job(id="job-b", spec=job.spec)), {JOB: attempt}
    views = validate_views({(JOB, 1): GroupView(GroupPresence.PRESENT, report)}, jobs, attempts, make.ROOTS.folder_of, NOW)
    decided = plan_jobs(ClusterView(jobs, attempts, views, NODES), NOW, make.ROOTS)
    assert not decided.broken
    return decided.updates[0]


def encode_answers(step: JobUpdate) -> bytes:
    answers = [serialize_attempt(step.attempt), *map(serialize_rank, step.attempt.ranks), *map(serialize_event, step.events)]
    answers += [serialize_incident(incident, (), None) for incident in step.incidents]
    answers += [serialize_checkpoint(TrackedCheckpoint(**vars(record))) for record in step.checkpoints]
    return json.dumps(answers, allow_nan=False, ensure_ascii=False).encode()


def mutate_report(report: dict[str, Any], rng: random.Random) -> Any:
    part = rng.choice([None, None, "ranks", "incidents", "timesheet"])  # these have most of the fields
    return report | {part: mutate_value(report[part], rng)} if part else mutate_value(report, rng)


@input_counts
def test_reports(server: Running, visitor: Visitor, count: int) -> None:  # noqa: F811
    """Each report becomes rows and answers. Only a sample also passes through SQL and HTTP, which takes ten times as long."""
    store, fence, honest = server.control.store, server.control.lease.fence, honest_reports()
    PlacedJob(store, fence=fence, success={"steps": 1000})
    for client in (server.http, visitor):  # between two samples, the server may close an idle connection just as we reuse it
        client.headers["Connection"] = "close"
    job, attempt = store.job(JOB), store.attempt(JOB, 1)
    step = decide(job, attempt, honest[0])
    assert not step.attempt.intake.problems
    job = replace(job, version=store.save_update(step, fence).version)
    for seed in range(count):
        with seeded(seed) as rng:
            step = decide(job, attempt, mutate_report(rng.choice(honest), rng))
            _require_readable(step)
            encode_answers(step)
            if seed % max(4, count // 2000) == 0:
                job = replace(job, version=store.save_update(step, fence).version)
                path = rng.choice(PATHS)
                client = server.http if path.startswith(("/api", "/metrics")) else visitor
                assert client.get(path).status_code == 200, path
    assert server.http.post(f"/api/v1/jobs/{JOB}/cancel").is_success
