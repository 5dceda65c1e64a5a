"""Interfaces to the outside world. ``adapters`` implements them; the simulation has its own Groups and Nodes."""

from __future__ import annotations

from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from orchestrator.core.actions import JobStep
from orchestrator.core.lease import Lease
from orchestrator.core.ledger.totals import Entry, Selection
from orchestrator.core.metrics import JobMetrics
from orchestrator.core.model import Attempt, Checkpoint, Event, GroupView, Job, Node
from orchestrator.core.nodes.plan import NodePlan
from orchestrator.core.nodes.records import Alarms, NodeEvent, NodeRecord
from orchestrator.core.notices import Notice
from orchestrator.core.states import JobState
from workers.contract.group_spec import GroupSpec
from workers.contract.health import CheckLevel, CheckResult, HealthReport, Usage
from workers.contract.messages import CheckpointCheck, CheckpointRecord, Grant, Incident
from workers.contract.profiles import Profile
from workers.contract.secrets import Secrets


class Vault(Protocol):
    """Encrypts job secrets."""

    def seal(self, values: Mapping[str, str]) -> str:
        """Encrypt ``values``. Raises Locked if there is no key and none can be created."""
        ...

    def open(self, sealed: str) -> dict[str, str]:
        """Decrypt what ``seal`` returned. Raises Locked."""
        ...


class Clock(Protocol):
    def now(self) -> float:
        """Return Unix time in seconds."""
        ...


class Groups(Protocol):
    """Groups of Ray actors, identified by (job id, attempt). Every call is idempotent. Raises Unavailable if Ray does not respond,
    LeaseLost if a coordinator already follows a server with a higher ``fence``."""

    def observe(self, keys: Sequence[tuple[str, int]], fence: int | None) -> dict[tuple[str, int], GroupView]:
        """Return the state of these groups. Their coordinators then follow the server with ``fence``; None: only read."""
        ...

    def existing(self) -> set[tuple[str, int]]:
        """Return all groups of this installation that have actors or a placement group in Ray, or (found with a delay) orphans on a
        node."""
        ...

    def create(self, spec: GroupSpec, secrets: Secrets, fence: int) -> None:
        """Create the placement groups and the coordinator unless they exist. Returns before they are ready."""
        ...

    def grant(self, spec: GroupSpec, grant: Grant, fence: int) -> None:
        """Reserve the new nodes of a running group, and pass ``grant`` to its coordinator, if it has one."""
        ...

    def end(self, job_id: str, attempt: int, grace_s: float, save: bool, fence: int) -> None:
        """Ask the coordinator, if there is one, to send SIGTERM to its ranks, and SIGKILL after ``grace_s``. ``save``: afterwards, write
        the newest training state to storage."""
        ...

    def remove(self, job_id: str, attempt: int, fence: int) -> bool:
        """Remove the group's actors, placement group and shared memory. Return False if something is left; then call it again."""
        ...

    def profile(self, job_id: str, attempt: int, profile: Profile) -> None:
        """Start a profile. Its outcome appears in storage. Raises ValueError if it is not possible now."""
        ...

    def drill(self, job_id: str, attempt: int, fault: str, rank: int) -> str:
        """Inject a real fault. Return a sentence that says what was done. Raises ValueError if it is not possible now."""
        ...


@dataclass(frozen=True)
class Archive:
    """A download of ``size`` bytes. ``chunks`` raises OSError if storage fails, or if a checkpoint turns out to be damaged."""

    size: int
    chunks: Generator[bytes]


class Checkpoints(Protocol):
    """Checkpoints in storage, by URL. Raises Unavailable if storage does not respond or is busy."""

    def unusable(self, url: str) -> str | None:
        """Return why ``url`` cannot be used as storage, with the remedy; None: no problem found."""
        ...

    def verify(self, url: str) -> str | None:
        """Read every byte of a checkpoint. Return the problem as a sentence; None: the checkpoint is intact."""
        ...

    def listed(self, url: str, *, expected: bool) -> dict[str, CheckpointRecord | None]:
        """Return the committed checkpoints in a job's folder by URL; None instead of a record: the manifest is unreadable. ``expected``:
        raise Unavailable if the folder does not exist."""
        ...

    def pin(self, url: str) -> bool:
        """Protect a checkpoint from retention. Return False if it no longer exists. Raises ValueError if a link has replaced it."""
        ...

    def unpin(self, url: str) -> None:
        """Undo ``pin``. Raises the same errors."""
        ...

    def archive(self, url: str) -> Archive:
        """Return a checkpoint as a tar. Raises ValueError if its manifest is unreadable."""
        ...

    def remove_folder(self, url: str) -> None:
        """Remove a job's folder with its checkpoints, logs and working directory, if it exists."""
        ...


class Nodes(Protocol):
    def nodes(self) -> tuple[Node, ...]:
        """Return living and recently lost nodes. Raises Unavailable."""
        ...


class Monitors(Protocol):
    """One monitor per node, by node name. Only the leading server uses them. Every call raises Unavailable if Ray does not respond."""

    def reports(self, memories: Mapping[str, str]) -> dict[str, HealthReport]:
        """Return the newest report of each living node that has one. Waits for no node.

        Call it about once a second: monitors run only while the calls go on. ``memories``: the stored ``HealthReport.memory`` by node."""
        ...

    def clear(self, node: str, condition_type: str | None) -> HealthReport:
        """End the node's conditions of one type, or all, and return the new report. A fault that persists raises its condition again.
        Raises Unavailable if the monitor does not respond."""
        ...

    def check(self, node: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        """Run the active checks on a node and wait for them, which can take minutes. Without a monitor, the result is UNKNOWN."""
        ...

    def check_network(self, nodes: Sequence[str], partners: Sequence[str]) -> dict[str, CheckResult]:
        """Run an all-reduce in random pairs, wait for it, and return a result for each of ``nodes``. A node fails only if it also fails
        with a partner that works. ``partners``: other nodes that may help."""
        ...


class NodeStore(Protocol):
    """Nodes in SQL, by name. Every method is one transaction. Raises Unavailable if the database does not respond."""

    def records(self) -> dict[str, NodeRecord]: ...

    def alarms(self) -> Alarms: ...

    def blaming(self, after: int, since: float) -> list[tuple[int, Incident]]:
        """Return incidents that blame a node, with their ids: those after the id ``after`` and the Unix time ``since``, oldest first."""
        ...

    def jobs(self) -> dict[str, list[str]]:
        """Return the ids of the jobs that hold each node, by the node's Ray id."""
        ...

    def history(self, name: str | None, limit: int) -> list[NodeEvent]:
        """Return the newest events of a node, or (None) of the cluster, oldest first."""
        ...

    def usage(self, names: Sequence[str]) -> dict[str, Usage]:
        """Return the newest sample of those nodes that have one."""
        ...

    def save_usage(self, usage: Mapping[str, Usage], fence: int) -> None:
        """Replace the samples of these nodes. Raises LeaseLost."""
        ...

    def save(self, plan: NodePlan, fence: int | None) -> None:
        """Save all of a plan or nothing. ``fence``: None for a person's request. Raises Conflict if a record has changed, LeaseLost."""
        ...


class Outbox(Protocol):
    """Notices that the webhook has not received yet. Raises Unavailable."""

    def notices(self, limit: int) -> list[Notice]:
        """Return the oldest notices."""
        ...

    def remove(self, notices: Sequence[Notice], fence: int) -> None:
        """Raises LeaseLost."""
        ...


class LedgerStore(Protocol):
    """The periods in which jobs held nodes, including deleted jobs. Raises Unavailable."""

    def entries(self, selection: Selection, price_changes: Collection[float]) -> list[Entry]:
        """Sum up the selected periods. No sum reaches across one of ``price_changes`` (Unix seconds)."""
        ...


class Store(Protocol):
    """Jobs in SQL. Every method is one transaction. Raises Unavailable if the database does not respond, Unreadable if a requested record
    is damaged. Lists skip such records."""

    @property
    def nodes(self) -> NodeStore: ...

    @property
    def outbox(self) -> Outbox: ...

    @property
    def ledger(self) -> LedgerStore: ...

    # intent: written by the service
    def add_job(self, job: Job, event: Event, idempotency_key: str | None, body_hash: str, sealed: str | None = None) -> tuple[Job, bool]:
        """Insert a job with its ``sealed`` secrets and return (job, True). Return (existing job, False) if the key was used before or the
        same retry is still active. Raises KeyReused if the key was used with another ``body_hash``, Gone if the job's source is deleted."""
        ...

    def begin_delete(self, job_id: str, now: float) -> list[str]:
        """Keep new jobs from starting from this job's checkpoints. If active jobs still need one, return their ids and change nothing."""
        ...

    def save_intent(self, job: Job, event: Event) -> Job:
        """Save ``desired`` and ``grace_s``, and return the job with its new version. Raises Conflict if the job has changed."""
        ...

    # status: written by the reconciler
    def save_step(self, step: JobStep, fence: int) -> Job:
        """Save one decision with all its records, and return the job with its new version. Raises Conflict, LeaseLost."""
        ...

    def save_explanations(self, jobs: Sequence[Job], fence: int) -> None:
        """Save why each job waits. Jobs that have changed since they were read are skipped. Raises LeaseLost."""
        ...

    # reads
    def open_jobs(self) -> tuple[list[Job], dict[str, Attempt]]:
        """Return jobs that are not final or whose newest attempt has not ENDED, and their newest attempts by job id."""
        ...

    def job(self, ref: str) -> Job | None:
        """Return the job with this id, else the newest job with this name; active jobs win."""
        ...

    def sealed(self, job_id: str) -> str | None:
        """Return the job's encrypted secrets; None: it has none."""
        ...

    def ended_before(self, moment: float, limit: int) -> list[str]:
        """Return ids of jobs that ended before ``moment`` (Unix seconds), oldest first, without those that have pinned checkpoints or later
        events."""
        ...

    def being_deleted(self) -> list[str]:
        """Return ids of jobs whose deletion has begun but not finished, oldest first."""
        ...

    def bundles_in_use(self) -> set[str]:
        """Return the sha256 of every bundle that a job uses."""
        ...

    def active(self, name: str) -> list[Job]:
        """Return active jobs with this name, newest first, at most 20."""
        ...

    def jobs(
        self, state: str | None, labels: dict[str, str], limit: int, after: str | None, text: str = "", active_first: bool = False
    ) -> tuple[list[Job], str | None]:
        """Return a page of jobs after the cursor ``after``, and the next cursor. ``text``: a part of the name or id.

        The newest job comes first. With ``active_first``, the states of ``ACTIVE`` come in order, then the jobs that ended last."""
        ...

    def job_counts(self, labels: dict[str, str], text: str) -> dict[JobState, int]:
        """Return how many jobs match in each state that has any."""
        ...

    def job_names(self, job_ids: Collection[str]) -> dict[str, str]:
        """Return the names of these jobs by id."""
        ...

    def incident_steps(self, job_ids: Collection[str]) -> dict[str, list[int]]:
        """Return the steps at which each job had incidents."""
        ...

    def attempts(self, job_id: str, *, brief: bool = False) -> list[Attempt]:
        """Return all attempts, oldest first. ``brief``: without nodes, ranks and meter, which can take megabytes."""
        ...

    def attempt(self, job_id: str, number: int) -> Attempt | None: ...

    def last_timed_attempt(self, job_id: str) -> Attempt | None:
        """Return the newest attempt in which a rank measured its steps."""
        ...

    def incident(self, job_id: str, attempt: int, generation: int, number: int = 0) -> Incident | None: ...

    def brief_incidents(self, job_id: str) -> list[Incident]:
        """Return all incidents, oldest first, without excerpts and stacks."""
        ...

    def incidents(self, job_id: str, limit: int, after: str | None) -> tuple[list[Incident], str | None]: ...

    def events(self, job_id: str, limit: int, after: str | None, *, newest_first: bool = False) -> tuple[list[Event], str | None]: ...

    def events_after(self, job_id: str, event_id: int, limit: int) -> list[Event]:
        """Return up to ``limit`` events with an id above ``event_id``, oldest first."""
        ...

    def warnings(self, job_ids: Collection[str]) -> dict[str, list[Event]]: ...

    def checkpoints(self, job_id: str, limit: int, after: str | None) -> tuple[list[Checkpoint], str | None]: ...

    def checkpoint(self, job_id: str, step: int) -> Checkpoint | None:
        """Return the newest checkpoint of a step."""
        ...

    def checkpoint_urls(self, job_id: str) -> set[str]:
        """Return the URLs of all listed checkpoints of a job."""
        ...

    def relist(self, job_id: str, new: Sequence[CheckpointRecord], gone: Collection[str]) -> None:
        """Add ``new`` checkpoints (oldest first) to the job's list, and remove those whose URLs are in ``gone``."""
        ...

    def save_check(self, job_id: str, check: CheckpointCheck) -> None:
        """Save the result of a checkpoint verification unless a later one is known."""
        ...

    def pinned(self, job_id: str) -> list[int]:
        """Return the steps of the job's pinned checkpoints."""
        ...

    def delete_job(self, job_id: str) -> None:
        """Delete a job and all its records, if it exists."""
        ...

    def save_pin(self, job_id: str, url: str, at: float | None) -> None:
        """Save since when (Unix seconds) a checkpoint is pinned; None: not pinned."""
        ...

    def figures(self) -> JobMetrics:
        """Return figures over all jobs for ``/metrics``."""
        ...

    def use_ticket(self, ticket_id: str, now: float) -> bool:
        """Mark a login link, a form or a session as used up. Return False if it already was."""
        ...

    def is_ticket_used(self, ticket_id: str) -> bool:
        """Return whether ``use_ticket`` was called with this id."""
        ...

    def ping(self) -> None:
        """Check the database. Raises Unavailable."""
        ...

    def writable(self) -> bool:
        """Return whether the database accepts writes. The answer may be a second old."""
        ...


class Leases(Protocol):
    """The database record that says which server leads. Raises Unavailable."""

    def lease(self) -> Lease: ...

    def take(self, known: Lease, holder: str, cluster: str) -> Lease | None:
        """Take the lease with the next fence. Return None if it has changed since it was read as ``known``."""
        ...

    def renew(self, lease: Lease, passed_at: float | None) -> Lease | None:
        """Return the renewed lease; None: another server took it."""
        ...

    def release(self, fence: int, *, cluster_gone: bool = False) -> None:
        """Release the lease unless another server took it. It still names the cluster while attempts run there, except if
        ``cluster_gone``."""
        ...
