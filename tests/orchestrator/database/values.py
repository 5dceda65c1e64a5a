"""Jobs and what happens to them, with every field set to something that is not its default."""

from dataclasses import asdict, replace
from typing import Any

from keepstep.protocol.report import NEVER_RESTORES, ErrorReport, RankPhase, Source
from keepstep.protocol.verification import Verification
from orchestrator.costs.model import AttemptMeter, HardwareShare, LedgerPeriod, WaitTimes
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import (
    Attempt,
    CodeCommit,
    Job,
    JobEvent,
    JobPause,
    ReportIntake,
    SaveLag,
    TrackedCheckpoint,
)
from orchestrator.jobs.model.pace import JobPace, ProgressTotals, SnapshotLag
from orchestrator.jobs.model.states import AttemptState, JobState, Stop, StopCause
from orchestrator.jobs.spec.job_spec import JobSpec
from workers.contract.messages import (
    Bucket,
    CheckpointCheck,
    CheckpointRecord,
    Failure,
    FailureClass,
    FollowUp,
    Incident,
    NodePlace,
    Origin,
    Outcome,
    RankReport,
    RankState,
    SaveProgress,
    Timesheet,
)
from workers.contract.protection import ProtectionState

FENCE = 0  # of a lease that was never acquired
T0 = 1_790_000_000.123456  # with more digits than a clock of microseconds keeps
PERIOD = LedgerPeriod(1, T0 + 2, (HardwareShare(16, 3.0, (("pool", "é"),)),), 2.0, {Bucket.PRODUCTIVE: 2.0}, 7)


def job_id(number: int) -> str:
    digits = "abcdefghijklmnopqrstuvwxyz234567"
    return "job-aaaaaaaa" + "".join(digits[number >> shift & 31] for shift in (15, 10, 5, 0))


def spec(name: str = "plain", **fields: Any) -> JobSpec:
    return JobSpec.model_validate_json(JobSpec(name=name, framework="plain", command=("./run",), **fields).model_dump_json())


def new_job(number: int = 0, **fields: Any) -> Job:
    fields = {"name": f"job {number}", "created_at": T0 + number} | fields
    fields.setdefault("spec", spec(fields["name"]))
    return Job(id=job_id(number), state=JobState.PENDING, reason="Queued", message="waits", **fields)


def retried(job: Job) -> Job:
    """A job that was submitted as a retry and is being deleted."""
    job = replace(job, project="vision", user="ann", chosen=("name",), message_source="attempt-2")
    job = replace(job, protection=ProtectionState(NEVER_RESTORES, True, is_unasked=True))
    job = replace(job, git=CodeCommit("a" * 40, "main", changed=True), project_secrets=("TOKEN",))
    return replace(
        job, parent=job_id(7), first_job_id=job_id(6), origin=Origin(job_id(7), "/store/x/checkpoints/step-5", 5), deleting_at=T0 + 13
    )


def submitted(job: Job) -> JobEvent:
    return JobEvent(job.id, job.created_at, "Queued", "submitted", source_seq=1)


def incident(job: Job, generation: int = 3, **fields: Any) -> Incident:
    full = Incident(
        job_id=job.id,
        attempt=2,
        generation=generation,
        at=T0 + 0.25,
        cause="signal",
        kind=FailureClass.INFRASTRUCTURE,
        evidence="rank 1 on local-1 was killed",
        action=FollowUp.STOP,
        action_reason="the budget is spent",
        hint="phase step",
        blamed_rank=1,
        blamed_node="ab12",
        blamed_node_name="gpu-07",
        exit_code=-9,
        signal=9,
        excerpt="Traceback …\n  训练🚀",
        stacks={0: "process 7 (S)\n  main thread\n    step (train.py:9)", 1: ""},
        drill="kill",
        last_step=2**40,
        resumed_step=2**40 - 1,
        lost_steps=1,
        verification=Verification.CLOSE,
        verification_detail="Step 7 is equal within rounding",
        at_least=True,
        restored_from=Source.MEMORY,
        phases_ms={"detect": 10.5, "stop": 0.1},
        recovery_seconds=0.123456789012345,
        recovered_at=T0 + 1 / 3,
        number=2,
    )
    return replace(full, **fields)


def checkpoint(job: Job, step: int, **fields: Any) -> CheckpointRecord:
    url = f"file:///store/{job.id}/step-{step}"
    return CheckpointRecord(
        **{"job_id": job.id, "attempt": 2, "generation": 3, "step": step, "url": url, "bytes": 2**45, "files": 7, "world_size": 4}
        | {"committed_at": T0 + 2.5, "write_seconds": 0.75, "finite": False, "ruined": True, "frozen_bytes": 7}
        | fields
    )


def tracked_checkpoint(job: Job, step: int, **fields: Any) -> TrackedCheckpoint:
    """Return ``checkpoint(job, step)`` as the store reads it back."""
    return TrackedCheckpoint(**asdict(checkpoint(job, step)), **fields)


def rank(number: int) -> RankReport:
    return RankReport(
        rank=number,
        node_index=1,
        node_id="cd34",
        local_rank=number,
        generation=3,
        pid=4242,
        state=RankState.RUNNING,
        phase=RankPhase.COMPILE,
        phase_at=T0,
        step=17,
        step_at=T0 + 0.1,
        step_seconds=0.01,
        longest_pause=0.02,
        exit_code=1,
        signal=15,
        signaled_by_us=True,
        drill="stop",
        started_at=T0 - 5,
        ended_at=T0 + 5,
        error=ErrorReport("builtins.ValueError", "é", "Traceback", "train.py:3 in main"),
    )


def full_step(job: Job) -> JobUpdate:
    """Return the update that a busy reconciler pass saves, with all of a job's status set."""
    failure = Failure(T0, FailureClass.OUT_OF_MEMORY, "exit_code", "sig", 17)
    status = replace(
        job,
        state=JobState.RECOVERING,
        reason="Recovering",
        message="a rank was killed",
        attempt=2,
        generation=3,
        step=17,
        best_step=18,
        longest_pause=41.5,
        metrics={"loss": 0.1, "big": 1e300},
        failures=(failure, replace(failure, step=None)),
        restarts=4,
        stalled=1,
        save_lag=SaveLag(3, 17, 14, 0.5, write_s=2.0, cause="é", overdue_since=T0),
        awaits=("job-aaaaaaaaaaaa",),
        checkpoint_step=40,
        open_incidents=(incident(job),),
        unreachable_since=T0 + 0.5,
        pause=JobPause(T0 + 0.5, 17, T0 - 9),
        started_at=T0 + 0.75,
        ended_at=T0 + 9,
        look_again_at=T0 + 10,
        saving=SaveProgress(20, 5, 10),
        pace=JobPace(ProgressTotals(9, 8.5, 7), ProgressTotals(6, 5.5, 4), ProgressTotals(3, 2.5, 1), 2, 4, behind=SnapshotLag(1, None)),
        suspended_at=T0 + 11,
        waits=WaitTimes(1.5, 2.5),
        suspended_s=0.125,
        resumed_at=T0 + 12,
    )
    attempt = Attempt(
        job_id=job.id,
        number=2,
        state=AttemptState.ENDING,
        nodes=(NodePlace(0, "ab12"), NodePlace(1, "cd34")),
        cpus_per_node=1.5,
        gpus_per_node=8,
        memory_gb=2.25,
        created_at=T0 + 1,
        first_generation=2,
        generation=3,
        report_version=2**33,
        nodes_added=2,
        reserves=(NodePlace(8, "n8"),),
        intake=ReportIntake((NodePlace(7, "n7"),), 300, ("a metric is not a number",)),
        meter=AttemptMeter((PERIOD,), {Bucket.STARTUP: 1.0}, Timesheet({Bucket.PRODUCTIVE: 2.0}), 0.25, 7),
        events_seen=12,
        checkpoints_seen=1_800_000_000.5,
        checks_seen=1_800_000_000.75,
        prior_best_step=5,
        ranks=(rank(0), rank(1)),
        outcome=Outcome.LOST,
        reason="NodeLost",
        message="is gone",
        started_at=T0 + 1.5,
        ended_at=T0 + 8,
    )
    events = (JobEvent(job.id, T0 + 4, "RankKilled", "killed", "attempt-2", 1, 2, 3, 1), JobEvent(job.id, T0 + 5, "Recovering", "restarts"))
    url = checkpoint(job, 16).url
    checks = (CheckpointCheck(url, T0 + 6, None), CheckpointCheck(url, T0 + 7, "flipped é\0"))
    return JobUpdate(
        status, attempt, events, (incident(job),), (checkpoint(job, 16), checkpoint(job, 17)), checks=checks, periods=(PERIOD,)
    )


def with_stop_request(job: Job) -> Job:
    """The job after its user asked for its end."""
    return replace(job, stop=Stop(StopCause.CANCEL, grace_s=12.5, saves=False, amount=3.0), suspended_by="olga")
