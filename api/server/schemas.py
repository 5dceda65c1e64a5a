"""Response models of the REST API. Fields may be added, but never renamed or removed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated, Any, Generic, TypeVar

from pydantic import BaseModel, Field

from keepstep.rank.report import RankPhase, Source, StepTimes
from keepstep.reasons import Reason
from orchestrator.core import job_warnings, model
from orchestrator.core.bottleneck import mean_step
from orchestrator.core.estimates import estimated_end, estimated_start
from orchestrator.core.lost_attempts import budgets
from orchestrator.core.scheduling import Placement, Waiting
from orchestrator.core.spec import shown
from orchestrator.core.states import AttemptState, JobState
from workers.contract import messages
from workers.contract.messages import FailureClass, Outcome, RankState
from workers.policy.incidents import doubt

Item = TypeVar("Item")
Time = Annotated[str, Field(json_schema_extra={"format": "date-time"}, examples=["2026-01-31T12:00:00.123Z"])]


def utc(at: float) -> str:
    """Format Unix seconds as ISO 8601 in UTC, with milliseconds and Z."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def utc_or_none(at: float | None) -> str | None:
    return None if at is None else utc(at)


class Page(BaseModel, Generic[Item]):
    """One page of a list."""

    items: list[Item]
    next_cursor: str | None = Field(None, description="Pass this as `cursor` to get the next page. null on the last page.")


class BudgetOut(BaseModel):
    """How many failures of one class the job has had recently, and how many it may have."""

    used: int = Field(description="Failures within the time window of the restart budget.")
    limit: int = Field(description="The job restarts after this many failures. One more ends it.")


class CheckpointProgress(BaseModel):
    """A checkpoint that is being written."""

    step: int
    bytes: int = Field(description="Bytes written so far, on all nodes.")
    total_bytes: int

    @classmethod
    def of(cls, job: model.Job) -> CheckpointProgress | None:
        saving = job.saving
        if saving is None or job.state not in (JobState.RUNNING, JobState.RECOVERING):
            return None
        return cls(step=saving.step, bytes=saving.bytes, total_bytes=saving.total_bytes)


class OriginOut(BaseModel):
    """A checkpoint of another job from which this job starts."""

    job_id: str
    step: int
    url: str

    @classmethod
    def of(cls, origin: messages.Origin | None) -> OriginOut | None:
        return None if origin is None else cls(job_id=origin.job_id, step=origin.step, url=origin.url)


class EventOut(BaseModel):
    """One event in a job's history."""

    id: int | None
    at: Time
    reason: str = Field(description="What happened, as a stable code for programs.")
    message: str
    source: str
    attempt: int | None
    generation: int | None
    rank: int | None

    @classmethod
    def of(cls, event: model.Event) -> EventOut:
        return cls(
            id=event.id, at=utc(event.at), reason=event.reason, message=event.message, source=event.source, attempt=event.attempt,
            generation=event.generation, rank=event.rank,
        )  # fmt: skip


class JobOut(BaseModel):
    """A job."""

    id: str
    name: str
    state: JobState
    reason: str = Field(description="Why the job is in this state, as a stable code for programs.")
    message: str = Field(description="Why the job is in this state, as a sentence.")
    warnings: list[EventOut] = Field(
        description="Events that say that a resume of this job is or will be wrong, or will lose many steps. Oldest first, up to 10 per "
        "reason. They stay after the job has ended, so check them before you trust the results of a job that SUCCEEDED."
    )
    spec: dict[str, Any] = Field(
        description="The accepted job spec, including defaults. Values of `secrets` are null, and so are values in `env` that look secret: "
        "those with names that end in TOKEN, PASSWORD, PASSWD, SECRET or KEY, and URLs with a password."
    )
    priority: int
    labels: dict[str, str]
    attempt: int = Field(description="Number of the newest attempt. 0 until the job is placed for the first time.")
    generation: int = Field(description="Number of the newest generation, counted over all attempts from 0. -1 before the first one.")
    step: int | None = Field(description="The last step that all ranks have finished.")
    best_step: int | None = Field(description="The highest step that any rank has ever finished.")
    metrics: dict[str, float | str] = Field(description="Latest metrics from rank 0. NaN and infinity are strings.")
    restarts: int = Field(description="How often the ranks were restarted, over all attempts.")
    budgets: dict[FailureClass, BudgetOut] = Field(
        description="Restart budget per class of failure. Failures of class `unknown` count against `infrastructure`."
    )
    world_size: int = Field(description="Number of ranks.")
    folder: str = Field(
        description="Path or URL of the job's checkpoints and logs. If it is a path, files that the script writes are in its `work/`."
    )
    created_at: Time
    started_at: Time | None = Field(description="When training first began.")
    ended_at: Time | None
    parent: str | None = Field(description="If this job is a retry, the id of the original job, which may have been deleted.")
    origin: OriginOut | None = Field(description="The checkpoint from which this job starts. null if it starts from scratch.")
    suspended_at: Time | None = Field(description="When the job was suspended. null unless it is SUSPENDED.")
    checkpoint_step: int | None = Field(description="Step of the newest checkpoint.")
    unreachable_since: Time | None = Field(description="Since when KeepStep cannot reach the job's processes. null if it can.")
    checkpoint_progress: CheckpointProgress | None = Field(description="The checkpoint that is being written now. null if there is none.")
    estimated_end_at: Time | None = Field(
        description="When a running job will reach `success.steps`, from its recent speed and the time that failures have cost so far. "
        "At most its time limit. null without `success.steps` or a measured speed."
    )
    estimated_start_at: Time | None = Field(
        description="When a waiting job will get its nodes. null if that depends on a job whose end is unknown."
    )

    @classmethod
    def of(cls, job: model.Job, warnings: Sequence[model.Event], folder: str, now: float) -> JobOut:
        return cls(
            id=job.id, name=job.name, state=job.state, reason=job.reason, message=job.message, spec=shown(job.spec),
            priority=job.spec.priority, labels=job.spec.labels, attempt=job.attempt, generation=job.generation, step=job.step,
            best_step=job.best_step, metrics={name: _number(value) for name, value in job.metrics.items()}, restarts=job.restarts,
            budgets={kind: BudgetOut(used=used, limit=limit) for kind, (used, limit) in budgets(job, now).items()},
            world_size=job.spec.resources.world_size, created_at=utc(job.created_at), started_at=utc_or_none(job.started_at),
            ended_at=utc_or_none(job.ended_at), suspended_at=utc_or_none(job.suspended_at), checkpoint_step=job.checkpoint_step,
            parent=job.parent, origin=OriginOut.of(job.origin), folder=folder,
            warnings=[EventOut.of(warning) for warning in job_warnings.distinct(warnings)],
            unreachable_since=utc_or_none(job.unreachable_since),
            checkpoint_progress=CheckpointProgress.of(job),
            estimated_end_at=utc_or_none(estimated_end(job, now)), estimated_start_at=utc_or_none(estimated_start(job, now)),
        )  # fmt: skip


def _number(value: float) -> float | str:
    return value if math.isfinite(value) else str(value)


class NodeRef(BaseModel):
    """A node on which a job runs."""

    index: int = Field(description="Counts the nodes in the order in which the attempt got them, from 0.")
    node_id: str
    name: str


class AttemptOut(BaseModel):
    """One placement of a job on nodes."""

    attempt: int
    state: AttemptState
    outcome: Outcome | None
    reason: str
    message: str
    nodes: list[NodeRef]
    generation: int = Field(description="Number of the attempt's newest generation.")
    created_at: Time
    started_at: Time | None
    ended_at: Time | None

    @classmethod
    def of(cls, attempt: model.Attempt) -> AttemptOut:
        return cls(
            attempt=attempt.number, state=attempt.state, outcome=attempt.outcome, reason=attempt.reason, message=attempt.message,
            nodes=[NodeRef(index=p.index, node_id=p.node_id, name=p.label) for p in attempt.nodes], generation=attempt.generation,
            created_at=utc(attempt.created_at), started_at=utc_or_none(attempt.started_at), ended_at=utc_or_none(attempt.ended_at),
        )  # fmt: skip


class StepShares(BaseModel):
    """How a rank's steps of the last minutes divide up, without evaluation and compilation. The shares add up to 1."""

    compute: float = Field(description="The rest of the step, including waits that KeepStep cannot measure.")
    data_wait: float | None = Field(description="Waiting for the next batch. null if KeepStep cannot measure it.")
    communication: float | None = Field(description="Waiting for the network and for slower ranks. null if KeepStep cannot measure it.")
    checkpoint: float = Field(description="Snapshots and the phase `save`.")

    @classmethod
    def of(cls, times: StepTimes | None) -> StepShares | None:
        if times is None or (step := mean_step(times)) is None:
            return None
        return cls(
            compute=step.compute / step.seconds,
            data_wait=None if times.data_wait is None else step.data_wait / step.seconds,
            communication=None if times.communication is None else step.communication / step.seconds,
            checkpoint=step.checkpoint / step.seconds,
        )


class RankOut(BaseModel):
    """One training process."""

    rank: int
    role: str | None = Field(description="One of the job's `roles`. null if it has none.")
    local_rank: int
    node_index: int
    node_id: str
    node_name: str
    generation: int
    pid: int | None = Field(description="Process id on the node.")
    state: RankState
    phase: RankPhase | None
    phase_at: Time | None
    step: int | None
    step_at: Time | None
    step_seconds: float | None = Field(description="Median duration of recent steps in seconds.")
    own_work_seconds: float | None = Field(description="Mean time per step for loading and computing. A slow rank has the most.")
    shares: StepShares | None = Field(description="null until the second step.")
    exit_code: int | None
    signal: int | None
    started_at: Time | None
    ended_at: Time | None
    error: dict[str, str] | None = Field(description="The Python exception that ended the rank: `type`, `message`, `traceback`, `place`.")

    @classmethod
    def of(cls, rank: messages.RankReport) -> RankOut:
        step = mean_step(rank.recent_times)
        return cls(
            rank=rank.rank, role=rank.role, local_rank=rank.local_rank, node_index=rank.node_index, node_id=rank.node_id,
            node_name=rank.place.label, generation=rank.generation,
            pid=rank.pid, state=rank.state, phase=rank.phase, phase_at=utc_or_none(rank.phase_at), step=rank.step,
            step_at=utc_or_none(rank.step_at), step_seconds=rank.step_seconds, exit_code=rank.exit_code, signal=rank.signal,
            own_work_seconds=step.own_work if step else None, shares=StepShares.of(rank.recent_times),
            started_at=utc_or_none(rank.started_at), ended_at=utc_or_none(rank.ended_at),
            error=None if rank.error is None else {name: getattr(rank.error, name) for name in ("type", "message", "traceback", "place")},
        )  # fmt: skip


class IncidentOut(BaseModel):
    """One failure and its recovery."""

    attempt: int
    generation: int = Field(description="The generation in which the failure happened.")
    at: Time
    cause: str = Field(
        description="What failed, as a stable code: signal, oom_killed, exception, exit_code, disk_full, hang, agent_lost, node_lost, ..."
    )
    kind: FailureClass = Field(alias="class", description="Class of the failure. Decides which restart budget it counts against.")
    message: str
    action: str = Field(description="What KeepStep did: restart_in_place, restart_rank, replace_node, resize, relaunch or stop.")
    blamed_rank: int | None = Field(description="The rank that caused the failure, if known.")
    blamed_node: str | None = Field(description="Id of the node that caused the failure, if known.")
    blamed_node_name: str | None = Field(description="Name of that node.")
    exit_code: int | None
    signal: int | None
    excerpt: str = Field(description="The blamed rank's last log lines or traceback. For a hang, its Python stack.")
    stacks: dict[int, str] = Field(
        description="For a hang: Python stacks by rank, including child processes, from just before KeepStep ended them."
    )
    drill: str | None = Field(description="The drill that caused this incident. null for a real failure.")
    last_step: int | None = Field(description="The last step before the failure.")
    resumed_step: int | None = Field(description="The step from which training resumed.")
    lost_steps: int | None = Field(description="Finished steps that were repeated or never saved. With `warnings`, more may be lost.")
    warnings: list[EventOut] = Field(description="The job's warnings that say that this resume may be wrong. `message` names them too.")
    restored_from: Source = Field(description="Where the training state was restored from.")
    phases_ms: dict[str, float] = Field(description="Duration of each phase in milliseconds: detect, stop, launch, restore, first_step.")
    recovery_seconds: float | None = Field(
        description="Time from the failure until all ranks finished a new step. For scripts that report no steps, time until all ranks "
        "were launched. null until then."
    )
    recovered_at: Time | None

    @classmethod
    def of(cls, incident: messages.Incident, warnings: Sequence[model.Event]) -> IncidentOut:
        """``warnings``: all those of the job."""
        doubts = job_warnings.of_incident(incident, warnings)
        message = "; ".join(filter(None, (incident.message, doubt(warning.reason for warning in doubts))))
        times = {"at": utc(incident.at), "recovered_at": utc_or_none(incident.recovered_at)}
        more = {"class": incident.kind, "message": message, "warnings": [EventOut.of(warning) for warning in doubts]}
        return cls.model_validate(messages.to_json(incident) | times | more)


class IncidentCostOut(IncidentOut):
    """An incident and its cost."""

    cost: float | None = Field(description="Of the nodes that the job held until its next new step or failure. null without prices.")
    currency: str | None


class CheckpointOut(BaseModel):
    """A complete checkpoint in storage."""

    step: int
    attempt: int
    generation: int
    url: str
    bytes: int
    files: int
    world_size: int
    committed_at: Time
    write_seconds: float
    verified_at: Time | None = Field(description="When the checkpoint was last verified. null if never.")
    problem: str | None = Field(description="The damage that the last verification found. null if there was none.")
    pinned: bool = Field(description="Pinned checkpoints are never removed automatically.")
    finite: bool = Field(description="false if metrics were NaN or infinite in the last three reports before this checkpoint.")
    ruined: bool = Field(description="true if NaN has spread through the saved arrays. A retry skips it, unless you name its step.")

    @classmethod
    def of(cls, record: model.Checkpoint) -> CheckpointOut:
        return cls(
            step=record.step, attempt=record.attempt, generation=record.generation, url=record.url, bytes=record.bytes,
            files=record.files, world_size=record.world_size, committed_at=utc(record.committed_at), write_seconds=record.write_seconds,
            verified_at=utc_or_none(record.verified_at), problem=record.problem, pinned=record.pinned_at is not None,
            finite=record.finite, ruined=record.ruined,
        )  # fmt: skip


class PlanOut(BaseModel):
    """What would happen if the job were submitted now."""

    fits: bool = Field(description="true if the job would start at once, on `nodes`.")
    reason: str = Field(description="Why the job would start or wait, as a stable code for programs.")
    message: str
    nodes: list[NodeRef]
    origin: OriginOut | None = Field(description="The checkpoint that `start_from` refers to. null if the job would start from scratch.")
    caveat: str = Field(description="A limit of the job's strategy that your script must respect. Empty if there is none.")

    @classmethod
    def of(cls, answer: Placement | Waiting, origin: messages.Origin | None, caveat: str) -> PlanOut:
        start = OriginOut.of(origin)
        if isinstance(answer, Waiting):
            return cls(fits=False, reason=answer.reason, message=answer.message, nodes=[], origin=start, caveat=caveat)
        nodes = [NodeRef(index=place.index, node_id=place.node_id, name=place.label) for place in answer.nodes]
        return cls(
            fits=True,
            reason=Reason.PLACED,
            message=f"would start at once on {len(nodes)} node{'' if len(nodes) == 1 else 's'}",
            nodes=nodes,
            origin=start,
            caveat=caveat,
        )
