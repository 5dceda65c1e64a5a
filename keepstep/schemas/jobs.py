"""Answers about jobs: their events, attempts and ranks, and stacks, execs and drills in them."""

from __future__ import annotations

from typing import Any, Literal, TypedDict, get_args

from keepstep.schemas.formats import Time

JobState = Literal[
    "PENDING",
    "STARTING",
    "RUNNING",
    "RECOVERING",
    "SUSPENDED",
    "CANCELLING",
    "SUCCEEDED",
    "FAILED",
    "CANCELLED",
]
AttemptState = Literal["PLANNED", "ACTIVE", "ENDING", "REMOVING", "ENDED"]
Outcome = Literal["SUCCEEDED", "FAILED", "LOST", "STOPPED"]
RankState = Literal["LAUNCHED", "RUNNING", "EXITED"]
RankPhase = Literal[
    "start", "restore", "compile", "step", "eval", "save", "done", "paused", "serve"
]
FailureClass = Literal[
    "user_error", "out_of_memory", "disk_full", "infrastructure", "unknown", "internal"
]


class Budget(TypedDict):
    """How many failures of one class the job has had recently, and how many it may have."""

    used: int
    """Failures within the time window, since the last new step. If `restart.max_user_errors` is a
    number, all user errors in it count.
    """
    limit: int
    """The job restarts after this many failures. One more ends it, or pauses it for
    `infrastructure` and `disk_full`.
    """


class CheckpointProgress(TypedDict):
    """A checkpoint that is being written."""

    step: int
    bytes: int
    """Bytes written so far, on all nodes."""
    total_bytes: int


class Rehearsal(TypedDict):
    """The result of the kill that `rehearse` asks for."""

    verdict: Literal["exact", "close", "unverified", "differs"] | None
    """As for an incident's `verification`, but `differs` also covers a script that cannot resume
    at all. null until it is known.
    """
    message: str
    """Whether the job has resumed, and how that was checked. Parts in quotes come from the job."""


class Loss(TypedDict):
    """The work that a failure would cost now."""

    steps: int
    """Finished steps that the job would repeat."""
    seconds: float | None
    """About how long these steps take, without the restart. null until the job's speed is known."""
    source: Literal["memory", "peer", "storage", "none"]
    """Where the state would come from: the same nodes' memory, other nodes' memory, or a
    checkpoint. `none`: the job would start over.
    """
    shares_machine: bool
    """true in `node_loss` if more than half of the job's workers share one machine. The other
    fields are then about its loss.
    """


class Origin(TypedDict):
    """A checkpoint from which this job starts."""

    job_id: str
    """The job that wrote it. Empty if it comes from `start_from.path`."""
    step: int
    url: str


class GitCommit(TypedDict):
    """The commit of a job's code, as the submitter's client has reported it."""

    commit: str
    branch: str | None
    """null if HEAD was detached."""
    changed: bool
    """true if a tracked file in the uploaded folder differed from the commit, or if the upload has
    an untracked file. Edits inside a submodule don't count.
    """


class Event(TypedDict):
    """One event in a job's history."""

    id: int | None
    at: Time
    reason: str
    """What happened, as a stable code for programs."""
    message: str
    source: str
    """`control` if only the server wrote the message. `attempt-N` if all or a part of it comes from
    the job, which can write anything.
    """
    attempt: int | None
    generation: int | None
    rank: int | None


class Job(TypedDict):
    """A job, with its spec and its status."""

    id: str
    name: str
    max_cost: float | None
    """The cost limit as it is now. `spec` has the first one."""
    state: JobState
    reason: str
    """Why the job is in this state, as a stable code for programs."""
    message: str
    """Why the job is in this state, as a sentence."""
    message_source: str
    """Who wrote `message`, like the `source` of an event."""
    next_step: str | None
    """What to do after a failure that the submitter can repair, or close to the time limit. It
    ends with the command to run. null for all other jobs.
    """
    warnings: list[Event]
    """Events that need your attention, such as a wrong resume, an idle GPU or a missing script.
    Oldest first, up to 10 per reason. They stay after the job has ended, so check them before you
    trust the results of a job that SUCCEEDED.
    """
    spec: dict[str, Any]
    """The accepted job spec, including defaults. Values of `secrets` are null, and so are values in
    `env` that look secret: those with names that end in TOKEN, PASSWORD, PASSWD, SECRET or KEY, and
    URLs with a password.
    """
    chosen: dict[str, Any]
    """What the server chose because the spec left it out, by dotted name, such as
    `resources.processes_per_node`.
    """
    git: GitCommit | None
    """null unless KeepStep's client has uploaded the code from a git repository."""
    caveat: str
    """A limit of the job's strategy or resources that your script must respect. May be empty."""
    project: str
    project_secrets: list[str]
    """Names of the secrets that it gets from its project."""
    user: str
    """Who submitted it."""
    preemptible: bool
    """Whether KeepStep may stop it for another job now. With `preemptible: auto`, it must first
    show that it can resume.
    """
    priority: int
    labels: dict[str, str]
    attempt: int
    """Number of the newest attempt. 0 until the job is placed for the first time."""
    generation: int
    """Number of the newest generation, counted over all attempts from 0. -1 before the
    first one.
    """
    step: int | None
    """The last step that all ranks have finished."""
    best_step: int | None
    """The highest step that any rank has ever finished."""
    counted_step: int | None
    """The optimizer's updates that KeepStep has counted, if the script reports no steps. null for
    all other jobs.
    """
    steps_per_second: float | None
    """Speed of recent steps, without pauses and restarts. null unless the job is training and has
    made a few steps.
    """
    last_steps_per_second: float | None
    """The same, but it stays when the job stops training."""
    metrics: dict[str, float | str]
    """Latest metrics from rank 0 and the last rank. NaN and infinity are strings."""
    restarts: int
    """How often the ranks were restarted, over all attempts."""
    budgets: dict[FailureClass, Budget]
    """Restart budget per class of failure. Failures of class `unknown` count against
    `infrastructure`.
    """
    world_size: int
    """Number of ranks."""
    nodes: list[str]
    """Names of the nodes that it holds now, including spares."""
    gpus: int
    """The GPUs that it holds. If it holds no nodes, those that its spec asks for."""
    folder: str
    """Path or URL of the job's checkpoints and logs. If it is a path, files that the script writes
    are in its `work/`.
    """
    created_at: Time
    started_at: Time | None
    """When training first began."""
    ended_at: Time | None
    """When its last rank exited, if it succeeded or failed. The state changes later, after the
    final checkpoint and the cleanup.
    """
    parent: str | None
    """If this job is a retry, the id of the original job, which may have been deleted."""
    origin: Origin | None
    """The checkpoint from which this job starts. null if it starts from scratch."""
    suspended_at: Time | None
    """When the job was suspended. null unless it is SUSPENDED."""
    checkpoint_step: int | None
    """Step of the newest checkpoint."""
    unreachable_since: Time | None
    """Since when KeepStep cannot reach the job's processes. null if it can."""
    checkpoint_progress: CheckpointProgress | None
    """The checkpoint that is being written now. null if there is none."""
    protection: Literal["snapshots", "own_checkpoints", "none"] | None
    """From where the job goes on after a failure. null until that is known. It stays after the job
    has ended.
    """
    protection_tested: bool | None
    """Whether a restart of this job has worked, as far as KeepStep can tell."""
    protection_reason: str | None
    """Why it has this level. The text comes from the job."""
    protection_cost: str | None
    """What saving costs and what a failure would cost, in words. See also `rank_loss`."""
    protection_remedy: str | None
    """The change that would raise the level. null if there is none. The text comes from the job."""
    rehearsal: Rehearsal | None
    """null unless the job spec has `rehearse`."""
    rank_loss: Loss | None
    """What it would cost if a rank failed now. null unless the job is training and has a step, and
    with `own_checkpoints`.
    """
    node_loss: Loss | None
    """The same for a node and its memory."""
    estimated_end_at: Time | None
    """When a running job will reach `success.steps`, from its recent speed and the time that
    failures have cost so far. At most its time limit. null without `success.steps` or
    a measured speed.
    """


class NodeRef(TypedDict):
    """A node on which a job runs."""

    index: int
    """Counts the nodes in the order in which the attempt got them, from 0."""
    node_id: str
    name: str


class Attempt(TypedDict):
    """One placement of a job on nodes."""

    attempt: int
    state: AttemptState
    outcome: Outcome | None
    reason: str
    message: str
    nodes: list[NodeRef]
    generation: int
    """Number of the attempt's newest generation."""
    created_at: Time
    started_at: Time | None
    ended_at: Time | None


class StepShares(TypedDict):
    """How a rank's steps of the last minutes divide up, without evaluation and compilation. The
    shares add up to 1.
    """

    compute: float
    """The rest of the step, including waits that KeepStep cannot measure."""
    data_wait: float | None
    """Waiting for the next batch. null if KeepStep cannot measure it."""
    communication: float | None
    """Waiting for the network and for slower ranks. null if KeepStep cannot measure it."""
    checkpoint: float
    """Snapshots and the phase `save`."""


class Rank(TypedDict):
    """One training process."""

    rank: int
    role: str | None
    """One of the job's `roles`. null if it has none."""
    local_rank: int
    node_index: int
    node_id: str
    node_name: str
    generation: int
    pid: int | None
    """Process id on the node."""
    state: RankState
    reports_steps: bool
    """true once the script has called `keepstep.start`."""
    phase: RankPhase | None
    phase_at: Time | None
    step: int | None
    step_at: Time | None
    step_seconds: float | None
    """Median duration of recent steps in seconds."""
    mean_step_seconds: float | None
    """Mean time per step since the rank's first one, with snapshots and evaluation, without
    compiling. null until five steps are timed.
    """
    own_work_seconds: float | None
    """Mean time per step for loading and computing. A slow rank has the most."""
    shares: StepShares | None
    """null until the second step."""
    exit_code: int | None
    signal: int | None
    signaled_by_us: bool
    """true if KeepStep has sent the rank a signal to end it."""
    failed: bool
    """true if the rank has ended with an error, or by a signal that KeepStep did not send."""
    started_at: Time | None
    ended_at: Time | None
    error: dict[str, str] | None
    """The Python exception that ended the rank: `type`, `message`, `traceback`, `place`."""


class Plan(TypedDict):
    """What would happen if the job were submitted now."""

    fits: bool
    """true if the job would start at once, on `nodes`."""
    reason: str
    """Why the job would start or wait, as a stable code for programs."""
    message: str
    nodes: list[NodeRef]
    origin: Origin | None
    """The checkpoint that `start_from` refers to. null if the job would start from scratch, or from
    a path that is not uploaded yet.
    """
    warnings: list[str]
    """The messages of the warnings that the job would get at submit, such as for a script without
    code.
    """
    caveat: str
    """A limit of the job's strategy or resources that your script must respect. May be empty."""
    spec: dict[str, Any]
    """The job spec with its defaults, as a job shows it."""
    chosen: dict[str, Any]
    """What the server chose because the spec left it out, by dotted name, such as
    `resources.processes_per_node`.
    """
    victims: list[str]
    """Ids of the jobs that would make room for it."""


class AffectedJobs(TypedDict):
    """The jobs that a request for all jobs with a label has changed."""

    job_ids: list[str]


class Drill(TypedDict):
    """What the drill did."""

    message: str


class Stack(TypedDict):
    """What some ranks do now."""

    ranks: list[int]
    text: str
    """The Python stacks of their threads and child processes, innermost call first, or why there
    are none.
    """


class Exec(TypedDict):
    """A command beside a rank."""

    id: str
    job_id: str


class ExecInput(TypedDict):
    """How far a command has got with its input."""

    accepted: int
    """Bytes since its start."""


class ExecOutput(TypedDict):
    """A piece of a command's output."""

    stdout: str
    """Base64. With a terminal, all output is here."""
    stderr: str
    """Base64."""
    exit_code: int | None
    """Null except in the last piece. 128 + N after signal N."""


DrillFault = Literal["kill", "stop", "hang", "oom", "exit", "agent", "gpu", "corrupt_checkpoint"]
FAULTS: tuple[DrillFault, ...] = get_args(DrillFault)
