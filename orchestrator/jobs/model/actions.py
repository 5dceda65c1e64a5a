"""A plan: for each job one update that is saved atomically, followed by idempotent actions. PURE.

An error in a rule for one job does not stop the others.
"""

from dataclasses import dataclass, field

from orchestrator.costs.model import LedgerPeriod
from orchestrator.jobs.model.entities import Attempt, Job, JobEvent
from orchestrator.jobs.model.states import JobState
from workers.contract.group_spec import Assignment, GroupSpec
from workers.contract.messages import CheckpointCheck, CheckpointRecord, Incident


@dataclass(frozen=True)
class CreateGroup:
    """Create the group.

    ``secrets``: names of the secrets that it requires. ``project_secrets``: see ``Job``.
    """

    spec: GroupSpec
    secrets: tuple[str, ...] = ()
    project_secrets: tuple[str, ...] = ()


@dataclass(frozen=True)
class AssignGroup:
    """Reserve the assignment's new nodes, and pass it to the coordinator.

    ``secrets``, ``project_secrets``: names of the secrets whose newest values go with it.
    """

    spec: GroupSpec
    assignment: Assignment
    secrets: tuple[str, ...] = ()
    project_secrets: tuple[str, ...] = ()


@dataclass(frozen=True)
class RemoveGroup:
    """Remove everything that is left of the attempt in Ray and on the nodes."""

    job_id: str
    attempt: int


ReconcilerAction = CreateGroup | AssignGroup | RemoveGroup


@dataclass(frozen=True, slots=True)
class JobUpdate:
    """The decision about one job.

    ``job`` carries the version that was read; the store writes version + 1.

    ``changed`` is False if nothing needs saving. The actions run anyway.
    """

    job: Job
    attempt: Attempt | None
    events: tuple[JobEvent, ...] = ()
    incidents: tuple[Incident, ...] = ()  # upserted by their key
    checkpoints: tuple[CheckpointRecord, ...] = ()  # upserted by url
    pruned: tuple[str, ...] = ()  # urls of checkpoints to delete from the database
    checks: tuple[CheckpointCheck, ...] = ()  # results of reading checkpoints back, oldest first
    actions: tuple[ReconcilerAction, ...] = ()
    changed: bool = True
    periods: tuple[LedgerPeriod, ...] = ()  # of the attempt; upserted by number
    # The job has failed without saving its last steps, so the ledger books their time as lost.
    lost_steps: int = 0
    same_ranks: bool = False  # the attempt's row has these ranks already, which can take megabytes
    same_attempt: bool = True  # the decision has left the attempt as it was

    @property
    def explanation_only(self) -> bool:
        """Whether only the explanation of a waiting job changed, such as its queue position.

        Such updates are saved together in one transaction, because the whole queue may have one.
        """
        return (
            self.changed
            and self.job.state is JobState.PENDING
            and self.same_attempt
            and not self.events
            and not self.actions
        )


@dataclass(frozen=True)
class ReconcilePlan:
    """What one pass of the reconciler saves and does."""

    updates: tuple[JobUpdate, ...]
    look_again_at: float | None  # Unix seconds; None: only when something changes
    stray_removals: tuple[RemoveGroup, ...] = ()  # stray groups to remove
    # Job id -> log message about a decision or booking that failed.
    broken: dict[str, str] = field(default_factory=dict)


NO_JOB = ""  # in place of a job's id, for a rule that decides about all jobs at once


class guard_rule:
    """If the block raises, skip its rest, and keep the job's first error in ``broken``.

    It is a class because ``contextmanager`` costs too much for each job of a long queue.
    """

    def __init__(self, broken: dict[str, str], job_id: str, task: str) -> None:
        self._broken = broken
        self._job_id = job_id
        self._task = task

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        text = f"KeepStep cannot {self._task}: {type(error).__name__}: {error}"
        self._broken.setdefault(self._job_id, text)
        return True
