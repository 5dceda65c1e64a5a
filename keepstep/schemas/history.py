"""Answers about a job's history: incidents, metrics, checkpoints and files."""

from __future__ import annotations

from typing import Annotated, Literal, TypedDict

from keepstep.schemas.formats import SchemaKeywords, Time
from keepstep.schemas.jobs import Event, FailureClass

Source = Literal["memory", "peer", "storage", "none"]
_Class = Annotated[
    FailureClass,
    SchemaKeywords(
        description="Class of the failure. Decides which restart budget it counts against."
    ),
]
_Blame = TypedDict("_Blame", {"class": _Class})  # no class can have a field of this name


class Incident(_Blame):
    """One failure and its recovery."""

    attempt: int
    generation: int
    """The generation in which the failure happened."""
    number: int
    """0, except for the restarts of single ranks by KeepStep 0.3. They count from 1 in each
    generation.
    """
    at: Time
    cause: str
    """What failed, as a stable code: signal, oom_killed, exception, exit_code, disk_full, hang,
    hardware, node_lost, ...
    """
    message: str
    """The incident in one line, with its `evidence`, `hint` and `action_reason`."""
    evidence: str
    """What shows the failure, and who is to blame. The text may come from the job."""
    hint: str
    """More facts, and the setting to change. May be empty."""
    action: str
    """What KeepStep did: restart_in_place, replace_node, resize, relaunch or stop."""
    action_reason: str
    """Why it did that. Empty if `evidence` explains it."""
    blamed_rank: int | None
    """The rank that caused the failure, if known."""
    blamed_node: str | None
    """Id of the node that caused the failure, if known."""
    blamed_node_name: str | None
    """Name of that node."""
    exit_code: int | None
    signal: int | None
    excerpt: str
    """The blamed rank's last log lines or traceback. For a hang, its Python stack."""
    stacks: dict[str, str]
    """For a hang: Python stacks by rank, including child processes, from just before KeepStep ended
    them.
    """
    drill: str | None
    """The drill that caused this incident, or `recorded_device` for a fault that was played back.
    null for a real failure.
    """
    last_step: int | None
    """The last step before the failure."""
    resumed_step: int | None
    """The step from which training resumed."""
    lost_steps: int | None
    """Finished steps that were repeated or never saved. With `warnings`, more may be lost."""
    at_least: bool
    """`lost_steps` and `recovery_seconds` may be too low: no agent saw the ranks end, or they ran a
    later training without snapshots.
    """
    verification: Literal["exact", "close", "differs", "unverified"] | None
    """How a sample of the state after a repeated step compares with the step's first run. `close`:
    equal within rounding. null until the job has resumed and the comparison has ended, which may be
    after `recovered_at`.
    """
    verification_detail: str
    """What was compared, which part differs first, or why the resume is unverified."""
    warnings: list[Event]
    """The job's warnings that say that this resume may be wrong. `message` names them too, and
    those about state that a matching step did not use.
    """
    restored_from: Source
    """Where the training state was restored from."""
    phases_ms: dict[str, float]
    """Duration of each phase in milliseconds: detect, stop, launch, load (the script's own
    loading), restore, first_step.
    """
    recovery_seconds: float | None
    """Time from the failure until all ranks finished a new step. For scripts without steps, time
    until all ranks were launched. null until then, or if KeepStep cannot tell which steps are new.
    """
    recovered_at: Time | None
    advice: str
    """How much of a slow recovery the script itself took, and what would shorten it. Otherwise
    empty.
    """
    cost: float | None
    """Its part of the job's `cost_of_failures`, in the ledger's `currency`. null without prices."""


# Step, time, value, min, max; a list in JSON.
MetricPoint = tuple[int, str, float | None, float | None, float | None]


class Metric(TypedDict):
    """The history of one metric, as rank 0 reported it, or else the last rank."""

    name: str
    """The name that the script passed to `run.step`."""
    points: list[MetricPoint]
    """`[step, time, value, min, max]`, ordered by step. A point that covers several steps has the
    last one's step and time, and their mean as its value. `value` is null if any of them was NaN or
    infinite. `min` and `max` cover only finite values.
    """


class Checkpoint(TypedDict):
    """A complete checkpoint in storage."""

    step: int
    attempt: int
    generation: int
    url: str
    bytes: int
    """The size of all that it needs. This includes frozen arrays, which a job stores only once."""
    files: int
    world_size: int
    committed_at: Time
    write_seconds: float
    verified_at: Time | None
    """When the checkpoint was last verified. null if never."""
    problem: str | None
    """The damage that the last verification found. null if there was none."""
    pinned: bool
    """Pinned checkpoints are never removed automatically."""
    finite: bool
    """false if metrics were NaN or infinite in the last three reports before this checkpoint."""
    ruined: bool
    """true if NaN has spread through the saved arrays, or a rollback has abandoned it. A retry
    skips it, unless you name its step.
    """


class File(TypedDict):
    """A file of a job."""

    path: str
    """Begins with outputs/NAME/, work/ (the working directory) or saved/
    (KEEPSTEP_CHECKPOINT_DIR).
    """
    bytes: int
    xxh3: str | None
    """Its XXH3 checksum of 64 bits, in hex. null in a list if the file lies where the script wrote
    it.
    """
