"""Reaches into a running job: its stacks, commands beside its ranks, a checkpoint now, and drills.

The server keeps nothing about a command. Its id says where it runs, so that any server can pass on
its input and output.

A drill injects a real fault, so that users can test their recovery.
"""

import re
import secrets
import shlex
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import zip_longest
from typing import Annotated, Any, NamedTuple

from keepstep.protocol.reasons import EventReason
from keepstep.protocol.sanitizing import ValueLimits, escape_text
from keepstep.schemas.jobs import DrillFault
from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.clock import WallClock
from orchestrator.cluster.backends import GroupBackend
from orchestrator.errors import NotFoundError, RefusedError
from orchestrator.jobs.model.entities import Job, JobEvent, attempt_source
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.report_validation import validate_response
from orchestrator.jobs.service.references import DataReferences
from orchestrator.jobs.service.service import JobService
from orchestrator.jobs.service.start_from import CHECKPOINTS_SEARCHED
from orchestrator.nodes.service.nodes import NodeService
from workers.checkpoint.damage import NEWEST_IS_PINNED
from workers.contract.health import GPU_DRILL
from workers.contract.orders import ExecInput, ExecOrder, ExecOutput, Terminal

# Attempt, node and token. The id of a tunnel ends with "-port".
_EXEC_ID = re.compile(r"([0-9]{1,9})-([0-9]{1,9})-([0-9a-f]{32})(?:-port)?")
_STATES_WITH_RANKS = (JobState.STARTING, JobState.RUNNING, JobState.RECOVERING)
MAX_EVENT_CHARS = 2000  # characters of a command in its event
LongText = Annotated[str, ValueLimits(4 << 20)]


class CheckpointRequest(NamedTuple):
    """An attempt has promised a checkpoint of ``step`` or a later one."""

    job_id: str
    attempt: int
    step: int
    at: float


class LiveJobService(ScopedService):
    """Reads the stacks of a running job, and runs commands beside its ranks.

    Calls about an open command raise NotFoundError ``exec_not_found``.
    """

    def __init__(self, service: JobService, groups: GroupBackend, clock: WallClock) -> None:
        self._service = service
        self._groups = groups
        self._clock = clock

    def stacks(self, ref: str) -> dict[str, list[int]]:
        """Return each stack with the ranks that have it.

        Raises NotFoundError, RefusedError ``job_not_running``, ``ambiguous_name``.
        """
        job = self._require_running_job(ref)
        merged = dict[str, list[int]]()
        with _translate_refusal(lambda why: RefusedError("job_not_running", why)):
            stacks = validate_response(
                dict[int, LongText], self._groups.stacks(job.id, job.attempt)
            )
            for rank, text in sorted(stacks.items()):
                merged.setdefault(text, []).append(rank)
        return merged

    def request_checkpoint(self, ref: str) -> CheckpointRequest:
        """Let a job save its present state while it trains on.

        Raises like ``stacks``, and RefusedError ``checkpoint_not_possible``.
        """
        job = self._require_running_job(ref)
        with _translate_refusal(lambda why: RefusedError("checkpoint_not_possible", why)):
            step = validate_response(int, self._groups.request_checkpoint(job.id, job.attempt))
        text = f"{self.principal.who} asked for a checkpoint after step {step}"
        event = JobEvent(job.id, self._clock.now(), str(EventReason.REQUESTED), text)
        self._service.add_event(job, event)
        return CheckpointRequest(job.id, job.attempt, step, event.at)

    def open(
        self,
        ref: str,
        rank: int,
        command: Sequence[str],
        terminal: Terminal | None,
        port: int | None = None,
    ) -> tuple[Job, str]:
        """Prepare a command beside a rank and record it. Return the job and the command's id.

        An empty ``command`` opens a shell, or with ``port`` a tunnel to that port of the job. It
        starts with the first ``read`` or ``write``. Raises like ``stacks``, and RefusedError
        ``rank_out_of_range``, ``exec_not_possible``.
        """
        job = self._require_running_job(ref)
        token = secrets.token_hex(16)
        if rank >= job.spec.resources.world_size:
            raise RefusedError(
                "rank_out_of_range",
                f"rank: job {job.id} has ranks 0 to {job.spec.resources.world_size - 1}, "
                f"not {rank}",
            )
        # The agent needs to know this: if the job runs as root, only an admin may run commands in
        # it.
        by_admin = self.principal.may(Permission.ADMINISTER)
        with _translate_refusal(lambda why: RefusedError("exec_not_possible", why)):
            answer = self._groups.open_exec(
                job.id,
                job.attempt,
                ExecOrder(token, rank, tuple(command), terminal, by_admin, port),
            )
            node, masked = validate_response(tuple[int, LongText], answer)
            # The job returns the command with its secrets masked. The event and the audit log
            # attribute that text to the user, so the job must not be able to forge it.
            if not _is_masked_form(shlex.split(masked), command):
                raise ValueError(
                    "the job answered with another command than yours, so KeepStep did not start it"
                )
        self._record_exec(job, rank, masked, port)
        return job, f"{job.attempt}-{node}-{token}" + ("-port" if port else "")

    def _record_exec(self, job: Job, rank: int, masked_command: str, port: int | None) -> None:
        """Add an event for a command, shell or port. The audit log gets a command in full."""
        who = self.principal.who
        if port:
            text = f"{who} forwarded port {port} beside rank {rank}"
        elif not masked_command:
            text = f"{who} opened a shell beside rank {rank}"
        else:
            text = f"{who} ran a command beside rank {rank}: {masked_command[:MAX_EVENT_CHARS]}"
        if len(masked_command) > MAX_EVENT_CHARS:
            text += f" ({len(masked_command) - MAX_EVENT_CHARS} more characters)"
        self._service.add_event(
            job,
            JobEvent(
                job.id,
                self._clock.now(),
                str(EventReason.REQUESTED),
                text,
                attempt=job.attempt,
                rank=rank,
            ),
        )
        detail = (
            f"{who} ran a command beside rank {rank}: {masked_command}" if masked_command else text
        )
        self.principal.audit(detail=detail)

    def write(self, ref: str, exec_id: str, given: ExecInput) -> int:
        """Pass on input. Return how many bytes the command has accepted since its start."""
        accepted: int = self._call_exec(int, ref, exec_id, "write_exec", given)
        return accepted

    def read(self, ref: str, exec_id: str, number: int) -> ExecOutput:
        output: ExecOutput = self._call_exec(ExecOutput, ref, exec_id, "read_exec", number)
        return output

    def end(self, ref: str, exec_id: str) -> None:
        self._call_exec(None, ref, exec_id, "end_exec")

    def _call_exec(
        self, answer_type: type | None, ref: str, exec_id: str, method: str, *arguments: object
    ) -> Any:
        """Call ``method`` on the agent that runs a command, and return its validated answer.

        Return None if ``answer_type`` is None.
        """
        job = self._service.job(ref)
        match = _EXEC_ID.fullmatch(exec_id)
        if match is None:
            raise NotFoundError(
                "exec_not_found",
                f"job {job.id} has no command with the id {exec_id!r}; "
                "use the id that you got at its start",
            )
        attempt, node, token = match.groups()
        with _translate_refusal(lambda why: NotFoundError("exec_not_found", why)):
            answer = self._groups.call_exec(
                job.id, int(attempt), int(node), method, token, *arguments
            )
            return None if answer_type is None else validate_response(answer_type, answer)

    def _require_running_job(self, ref: str) -> Job:
        job = self._service.find_unambiguous(ref)
        if job.state not in _STATES_WITH_RANKS:
            raise RefusedError(
                "job_not_running",
                f"job {job.id} is {job.state}, so it has no running ranks; "
                f"`keepstep get {job.id}` says why",
            )
        return job


def _is_masked_form(masked: Sequence[str], command: Sequence[str]) -> bool:
    """Return whether ``masked`` can be ``command`` with some parts replaced by stars.

    Apart from its stars, each masked argument must be a subsequence of the real one.
    """
    for shown, argument in zip_longest(masked, command, fillvalue=""):
        remaining = iter(escape_text(argument))
        # ``in`` consumes the iterator, so the characters must come in the same order.
        if not all(character in remaining for character in shown.replace("*", "")):
            return False
    return len(masked) == len(command)


@contextmanager
def _translate_refusal(refusal: Callable[[str], Exception]) -> Iterator[None]:
    """Turn a group's refusal, a ValueError, into the error that ``refusal`` makes of its text."""
    try:
        yield
    except ValueError as error:
        raise refusal(str(error)) from error


class DrillService(ScopedService):
    """Passes a drill to a job's group and records it. ``wake`` starts the next reconciler pass."""

    def __init__(
        self,
        jobs: JobService,
        references: DataReferences,
        nodes: NodeService,
        clock: WallClock,
        groups: GroupBackend,
        wake: threading.Event,
    ) -> None:
        self._jobs = jobs
        self._references = references
        self._nodes = nodes
        self._clock = clock
        self._groups = groups
        self._wake = wake

    def drill(self, ref: str, fault: DrillFault, rank: int) -> str:
        """Inject a real fault into a running job. Return a sentence that says what was done.

        Raises NotFoundError, ForbiddenError, RefusedError ``job_not_running``,
        ``rank_out_of_range``, ``drill_not_possible``, ``ambiguous_name``, ``checkpoint_in_use``,
        ``input_in_use``.
        """
        if fault == GPU_DRILL:  # it drains a node, and so moves other people's jobs too
            replace(self.principal, permission=Permission.OPERATE).require()
        job = self._jobs.find_unambiguous(ref)
        if job.state is not JobState.RUNNING or job.stop is not None:
            raise RefusedError(
                "job_not_running",
                f"job {job.id} is {job.state}; a drill needs a job that is RUNNING",
            )
        world_size = job.spec.resources.world_size
        if not 0 <= rank < world_size:
            raise RefusedError(
                "rank_out_of_range",
                f"rank: job {job.id} has ranks 0 to {world_size - 1}, not {rank}",
            )
        if fault == GPU_DRILL:
            description = self._play_gpu_fault(job, rank)
        else:
            description = self._inject(job, fault, rank)
        # The description may come from the job, so name the attempt as the event's source.
        source = attempt_source(job.attempt)
        self._jobs.add_event(
            job,
            JobEvent(
                job.id,
                self._clock.now(),
                str(EventReason.REQUESTED),
                description,
                source,
                attempt=job.attempt,
                rank=rank,
            ),
        )
        # The audit log gets our own words instead of the text that the job answered with.
        self.principal.audit(target=job.id, detail=f"drill {fault} on rank {rank}")
        self._wake.set()
        return description

    def _inject(self, job: Job, fault: DrillFault, rank: int) -> str:
        """Let the job's coordinator inject the fault. Check its answer, which a job made."""
        if fault == "corrupt_checkpoint":
            self._protect_newest_checkpoint(job)
        try:
            answer = self._groups.drill(job.id, job.attempt, fault, rank)
            description: str = validate_response(str, answer)
        except ValueError as error:
            raise RefusedError("drill_not_possible", str(error)) from error
        return description

    def _play_gpu_fault(self, job: Job, rank: int) -> str:
        attempt = self._jobs.queries.attempt(job.id, job.attempt)
        assert attempt is not None  # the job is RUNNING
        indexes = {report.node_index for report in attempt.ranks if report.rank == rank}
        place = next((place for place in attempt.nodes if place.index in indexes), None)
        if place is None:
            raise RefusedError(
                "drill_not_possible", f"rank {rank} is not running; try again when the job trains"
            )
        node = self._nodes.start_drill(place.node_id, job.id)
        return f"the monitor of node {node.record.name}, which has rank {rank}, plays a fatal XID"

    def _protect_newest_checkpoint(self, job: Job) -> None:
        """Raise RefusedError if the newest intact checkpoint is pinned, or another job needs it.

        The drill ``corrupt_checkpoint`` would damage that one. Coordinators check the pin too.
        """
        checkpoints, _ = self._jobs.queries.checkpoints(job.id, CHECKPOINTS_SEARCHED, None)
        newest = next(
            (checkpoint for checkpoint in checkpoints if checkpoint.problem is None), None
        )
        if newest is None:
            return
        self._references.refuse_damage(newest)
        if newest.pinned_at is not None:
            raise RefusedError("drill_not_possible", NEWEST_IS_PINNED)
