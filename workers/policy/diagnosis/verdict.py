"""PURE: finds out why ranks ended, which rank is to blame, and which budget pays.

``hang_proof`` judges hangs. Signals that KeepStep sent are never blamed. An error that only reports
a lost peer is secondary: the first other failure is the cause. Equal causes at the same place have
equal signatures.
"""

from __future__ import annotations

import signal as signals
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from keepstep.accelerators.error_texts import ABORTED_BY_GLOO, GpuFault
from keepstep.accelerators.faults import GpuFaultMatch
from keepstep.frameworks.registry import BASES, KERAS_3_FIT, LOST_PEER_ABORTS
from keepstep.snapshot.writing.admission import UNPROTECTED, NoRoomForSnapshots
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis import gpu_faults
from workers.policy.diagnosis.gpu_faults import find_gpu_fault
from workers.policy.model.causes import FailureCause

_FRAMEWORK_ERRORS = [row.errors for row in BASES.values()]
# What a rank reports when it loses a peer. The first texts come from what frameworks share:
# sockets, gloo, gRPC and XLA. NCCL's words are in the vendors' table.
SECONDARY = (
    "Connection closed by peer",
    "Connection reset by peer",
    "Connection refused",
    "connectFullMesh failed",
    "Broken pipe",
    "UNAVAILABLE: Socket closed",
    "CoordinationServiceError",
    "Timed out waiting",
    *(text for errors in _FRAMEWORK_ERRORS for text in errors.lost_peer),
    *LOST_PEER_ABORTS,
)
# With these, a healthy worker reports an error in the chief's function. The gRPC codes mean:
# invalid argument, not found, permission denied, out of memory, end of data, damaged data.
REMOTE_OPERATION = ("Detected at node",)
REMOTE_USER_ERRORS = tuple(f"grpc_status:{code}" for code in (3, 5, 7, 8, 11, 15))
ADDRESS_IN_USE = ("EADDRINUSE", "Address already in use", "address already in use")
OUT_OF_MEMORY_TYPES = (
    "MemoryError",
    *(name for errors in _FRAMEWORK_ERRORS for name in errors.out_of_memory_types),
)
OUT_OF_MEMORY_WORDS = (
    "RESOURCE_EXHAUSTED",  # a status of gRPC and XLA
    *(text for errors in _FRAMEWORK_ERRORS for text in errors.out_of_memory),
)
CHILD_KILLED = tuple(text for errors in _FRAMEWORK_ERRORS for text in errors.child_killed)
DISK_FULL_WORDS = ("No space left on device", "Disk quota exceeded", "[Errno 28]", "[Errno 122]")
# Errors that a full disk never causes.
NEVER_DISK_FULL = (
    "AssertionError",
    "AttributeError",
    "ImportError",
    "IndexError",
    "KeyError",
    "ModuleNotFoundError",
    "NameError",
    "NotImplementedError",
    "SyntaxError",
    "TypeError",
    "UnboundLocalError",
    "ValueError",
    "ZeroDivisionError",
)
# An error must contain all of these.
KERAS_3_FIT_WORDS = ("Attempt to convert a value (PerReplica", ".fit(", "/keras/src/")
OUR_BUG = "this is a bug in KeepStep"
STALE_STATE_TYPES = ("StateUnavailable",)
DRILL_EXIT_CODE = int(signals.SIGRTMIN) + 1
# Signals that come from outside. A process causes all others itself.
KILLS = (signals.SIGKILL, signals.SIGTERM, signals.SIGINT, signals.SIGHUP)
# A shell exits with 128 + n if signal n killed its command.
_BY_SHELL = {128 + n: signals.Signals(n).name for n in (4, 6, 7, 8, 9, 11, 15)}


@dataclass(frozen=True)
class FailureVerdict:
    """The cause of a failure. ``at``: estimated Unix time of the failure."""

    kind: FailureClass
    cause: FailureCause
    rank: int | None
    evidence: str  # what happened, without what follows
    signature: str
    at: float
    excerpt: str = ""
    exit_code: int | None = None
    signal: int | None = None
    drill: str | None = None
    stacks: dict[int, str] = field(default_factory=dict)
    advice: str = ""  # more facts, and the setting to change
    node: str | None = None  # the node to blame, if no rank is
    is_unwitnessed: bool = False  # no agent is left that knows how far the ranks came

    @property
    def from_outside(self) -> bool:
        """Whether a drill ended the rank, or a kill that was not for lack of memory."""
        if self.drill is not None:
            return True
        sent = self.signal if self.signal is not None else (self.exit_code or 0) - 128
        return self.kind == FailureClass.INFRASTRUCTURE and sent in KILLS


def has_failed(rank: RankReport) -> bool:
    """Return whether the rank ended with a nonzero code, or by a signal that we did not send.

    A serving rank must not exit at all.
    """
    exited = rank.exit_code is not None and (rank.exit_code != 0 or rank.serves)
    return not rank.signaled_by_us and (exited or rank.signal is not None)


def is_secondary_failure(rank: RankReport) -> bool:
    """Return whether the rank failed only because it lost a peer."""
    if not has_failed(rank):
        return False
    gpu_error = _gpu_error(rank)
    if gpu_error is not None:
        if gpu_error.fault in gpu_faults.WAITED:
            return True
        is_vague = gpu_error.fault >= GpuFault.SYSTEM
        return is_vague and any(words in _gpu_messages(rank) for words in SECONDARY)
    if _only_signal(rank):
        abort_texts = (ABORTED_BY_GLOO, *LOST_PEER_ABORTS)
        return rank.signal == signals.SIGABRT and _has_printed(rank, abort_texts)
    if not _mentions_any(rank, SECONDARY):
        return False
    is_remote = rank.role and _mentions_any(rank, REMOTE_OPERATION)
    return not (is_remote and _mentions_any(rank, REMOTE_USER_ERRORS))


def judge_failure(ranks: Sequence[RankReport]) -> FailureVerdict | None:
    """Return the verdict on one generation, or None if no rank failed."""
    failures = sorted(
        (r for r in ranks if has_failed(r)),
        key=lambda r: (is_secondary_failure(r), _is_ambiguous(r), r.ended_at or 0.0, r.rank),
    )
    if not failures:
        return None
    first = failures[0]
    left_early = [r for r in ranks if r.exit_code == 0 and not r.signaled_by_us]
    if is_secondary_failure(first) and left_early:
        early = min(left_early, key=lambda r: r.ended_at or 0.0)
        return _early_exit(early, first)
    if first.launcher_lost:
        evidence = f"the launcher on node {first.place.label} exited, which ended its ranks"
        signature = f"launcher_lost {first.node_index}"
        return FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.LAUNCHER_LOST,
            rank=None,
            evidence=evidence,
            signature=signature,
            at=first.ended_at or 0.0,
        )
    gpu_error = _gpu_error(first)
    if gpu_error is not None:
        return _judge_gpu_error(first, gpu_error)
    return _judge_signal(first) if _only_signal(first) else _judge_exit(first)


def has_only_secondary_failures(ranks: Sequence[RankReport]) -> bool:
    """Return whether the real cause may still appear in one of the running ranks."""
    failures = [r for r in ranks if has_failed(r)]
    running = [r for r in ranks if r.exit_code is None and r.signal is None]
    return (
        bool(failures)
        and bool(running)
        and all(is_secondary_failure(r) for r in failures)
        and not any(r.exit_code == 0 for r in ranks)
    )


def judge_success(
    ranks: Sequence[RankReport], steps: int | None, missing: Sequence[str], now: float
) -> FailureVerdict | None:
    """Check ``success`` after all ranks exited with code 0.

    ``steps``: required of each rank; ``missing``: files that no node has.
    """
    behind = [r for r in ranks if steps is not None and max(r.step or 0, r.restored or 0) < steps]
    if not behind and not missing:
        return None
    problems = []
    blamed = None
    tail = ""
    if behind:
        first = behind[0]
        blamed = first.rank
        tail = first.tail
        reached = max(first.step or 0, first.restored or 0)
        problems.append(f"rank {blamed} only reached step {reached} of success.steps = {steps}")
        if first.counted:
            problems.append(
                "KeepStep counted the optimizer's updates, so use `outputs` instead if the script "
                "counts differently"
            )
    if missing:
        problems.append(f"success.files not found: {', '.join(missing[:5])}")
    evidence = f"all ranks exited with code 0, but the job is incomplete: {'; '.join(problems)}"
    at = max((r.ended_at or now for r in ranks), default=now)
    return FailureVerdict(
        FailureClass.USER,
        FailureCause.INCOMPLETE,
        blamed,
        evidence,
        "incomplete",
        at,
        excerpt=tail,
        exit_code=0,
    )


def judge_unseen_files(files: Sequence[str], now: float) -> FailureVerdict:
    """Return the verdict for a node that does not report whether it has the files.

    The script is not to blame.
    """
    evidence = (
        "all ranks exited with code 0, but some nodes did not report whether success.files "
        f"exist: {', '.join(files[:5])}"
    )
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE, FailureCause.FILES_UNSEEN, None, evidence, "files_unseen", now
    )


def _early_exit(early: RankReport, victim: RankReport) -> FailureVerdict:
    where = f"at step {early.step}" if early.step else "before its first step"
    at = early.ended_at or 0.0
    return FailureVerdict(
        FailureClass.USER,
        FailureCause.EARLY_EXIT,
        early.rank,
        f"rank {early.rank} exited with code 0 {where} while rank {victim.rank} was still running",
        f"early_exit rank {early.rank}",
        at,
        excerpt=early.tail,
        exit_code=0,
    )


def _only_signal(rank: RankReport) -> bool:
    """Return whether a signal explains the rank's end.

    A crash that follows an exception does not.
    """
    from_outside = (
        rank.signal in KILLS or rank.drill is not None or _has_printed(rank, LOST_PEER_ABORTS)
    )
    return rank.signal is not None and (rank.error is None or from_outside)


def _gpu_error(rank: RankReport) -> GpuFaultMatch | None:
    gpu_error = None if rank.signal in KILLS else find_gpu_fault(rank)
    clearer = (*ADDRESS_IN_USE, *OUT_OF_MEMORY_WORDS, *DISK_FULL_WORDS)
    is_vague = gpu_error is not None and gpu_error.fault >= GpuFault.SYSTEM
    if is_vague and rank.error and _message_has(rank, clearer):
        return None
    return gpu_error


def _is_ambiguous(rank: RankReport) -> bool:
    """Return whether another rank's failure may have caused this one's.

    NCCL reports some lost peers as system errors.
    """
    gpu_error = _gpu_error(rank)
    return gpu_error is not None and gpu_error.fault >= GpuFault.SYSTEM


def _judge_gpu_error(rank: RankReport, gpu_error: GpuFaultMatch) -> FailureVerdict:
    fault = GpuFault.LOST_PEER if is_secondary_failure(rank) else gpu_error.fault
    kind, cause, _ = gpu_faults.MEANINGS[fault]
    evidence = gpu_faults.describe_gpu_fault(rank, gpu_error)
    excerpt = gpu_faults.extract_excerpt(rank, gpu_error)
    # Kernels run behind the script, so one error shows at changing places. Running out of memory
    # does not.
    signature = gpu_error.text
    if rank.error and gpu_error.fault is GpuFault.MEMORY:
        signature = f"{rank.error.type} at {rank.error.place}"
    return FailureVerdict(
        kind,
        cause,
        rank.rank,
        evidence,
        signature,
        rank.ended_at or 0.0,
        excerpt,
        rank.exit_code,
        rank.signal,
    )


def _judge_signal(rank: RankReport) -> FailureVerdict:
    assert rank.signal is not None
    is_named = rank.signal in set(signals.Signals)
    name = signals.Signals(rank.signal).name if is_named else f"signal {rank.signal}"
    # A crash of the program may hit any rank.
    who = f" rank {rank.rank}" if rank.signal in KILLS else ""
    kind = FailureClass.INFRASTRUCTURE
    cause = FailureCause.SIGNAL
    signature = f"signal {name}{who}"
    how = f", sent by drill {rank.drill}" if rank.drill else ""
    if rank.signal == signals.SIGKILL and rank.oom_killed is not None and rank.drill != "kill":
        kind = FailureClass.OUT_OF_MEMORY
        cause = FailureCause.OOM_KILLED
        signature = "oom_killed"
        how = f": {rank.oom_killed}" + (f" (drill {rank.drill})" if rank.drill else "")
    evidence = f"rank {rank.rank} was killed by {name}{how}"
    at = rank.ended_at or 0.0
    return FailureVerdict(
        kind,
        cause,
        rank.rank,
        evidence,
        signature,
        at,
        rank.tail,
        signal=rank.signal,
        drill=rank.drill,
    )


def _judge_exit(rank: RankReport) -> FailureVerdict:
    at = rank.ended_at or 0.0
    if rank.drill is not None and rank.exit_code == DRILL_EXIT_CODE:
        evidence = (
            f"rank {rank.rank} exited with code {rank.exit_code}, injected by drill {rank.drill}"
        )
        return FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.EXIT_CODE,
            rank.rank,
            evidence,
            "drill exit",
            at,
            rank.tail,
            rank.exit_code,
            drill=rank.drill,
        )
    error = rank.error
    default_cause = FailureCause.EXCEPTION if error is not None else FailureCause.EXIT_CODE
    kind, cause, addition = _classify_exit(rank)
    if error is None:
        by_shell = _BY_SHELL.get(rank.exit_code or 0)
        killed = f": its command was killed by {by_shell}" if by_shell else ""
        evidence = f"rank {rank.rank} exited with code {rank.exit_code}{killed}{addition}"
        signature = f"{cause or 'exit code'} {rank.exit_code} rank {rank.rank}"
        return FailureVerdict(
            kind,
            cause or default_cause,
            rank.rank,
            evidence,
            signature,
            at,
            rank.tail,
            rank.exit_code,
        )
    drill = rank.drill if rank.drill == "oom" and kind == FailureClass.OUT_OF_MEMORY else None
    evidence = f"rank {rank.rank} raised {error.summary}{addition}"
    signature = f"{error.type} at {error.place}"
    return FailureVerdict(
        kind,
        cause or default_cause,
        rank.rank,
        evidence,
        signature,
        at,
        error.traceback[-8192:],
        rank.exit_code,
        rank.signal,
        drill,
    )


def _classify_exit(rank: RankReport) -> tuple[FailureClass, FailureCause | None, str]:
    """Return class, cause and addition to the evidence, by the first matching row of CLASSES."""
    disk = rank.disk_full or "the error says so, but there is free space now"
    for applies, kind, cause, addition in CLASSES:
        if applies(rank):
            return kind, cause, addition.format(oom_killed=rank.oom_killed, disk=disk)
    return FailureClass.USER, None, ""


def _mentions_any(rank: RankReport, words: Sequence[str]) -> bool:
    """Search the rank's exception, or its last log lines if there is none."""
    text = rank.error.message + rank.error.traceback if rank.error else rank.tail
    return any(word in text for word in words)


def _has_printed(rank: RankReport, texts: Sequence[str]) -> bool:
    return any(text in rank.tail or text in rank.last_words for text in texts)


def _gpu_messages(rank: RankReport) -> str:
    return rank.last_words + (rank.error.message if rank.error else "")


def _type_is(rank: RankReport, names: Sequence[str]) -> bool:
    return rank.error is not None and rank.error.type.rsplit(".", 1)[-1] in names


def _message_has(rank: RankReport, words: Sequence[str]) -> bool:
    text = rank.error.message if rank.error else rank.tail
    return any(word in text for word in words)


def _is_disk_full(rank: RankReport) -> bool:
    if _message_has(rank, DISK_FULL_WORDS):
        return True
    return rank.disk_full is not None and not _type_is(rank, NEVER_DISK_FULL)


# Classifies exceptions and exit codes; the first row that applies counts. Columns: condition,
# class, cause (None: "exception" or "exit_code"), addition to the evidence.
CLASSES: tuple[tuple[Callable[[RankReport], bool], FailureClass, FailureCause | None, str], ...] = (
    (
        lambda r: r.error is not None and r.error.raised_by_keepstep,
        FailureClass.INFRASTRUCTURE,
        FailureCause.CANNOT_START,
        "; the script had not started yet",
    ),
    (
        lambda r: r.exit_code == 0,
        FailureClass.USER,
        FailureCause.EARLY_EXIT,
        ", but its role must serve until the job ends; call keepstep.start()",
    ),
    # By its text, because full shared memory may have no room for the error report either.
    (
        lambda r: _mentions_any(r, [f"{NoRoomForSnapshots.__name__}: "]),
        FailureClass.OUT_OF_MEMORY,
        None,
        f"; {UNPROTECTED}",
    ),
    (lambda r: _type_is(r, OUT_OF_MEMORY_TYPES), FailureClass.OUT_OF_MEMORY, None, ""),
    (
        lambda r: r.error is not None and _message_has(r, OUT_OF_MEMORY_WORDS),
        FailureClass.OUT_OF_MEMORY,
        None,
        "",
    ),
    (
        lambda r: (
            r.oom_killed is not None
            and (r.exit_code == 128 + signals.SIGKILL or _mentions_any(r, CHILD_KILLED))
        ),
        FailureClass.OUT_OF_MEMORY,
        FailureCause.OOM_KILLED,
        ": {oom_killed}",
    ),
    (_is_disk_full, FailureClass.DISK_FULL, FailureCause.DISK_FULL, "; disk full: {disk}"),
    (
        lambda r: _message_has(r, ADDRESS_IN_USE),
        FailureClass.INFRASTRUCTURE,
        None,
        " (the port is in use. If your script sets it, use another port, or 0 for any free one)",
    ),
    (
        lambda r: _type_is(r, STALE_STATE_TYPES),
        FailureClass.INFRASTRUCTURE,
        FailureCause.STALE_STATE,
        "",
    ),
    (
        lambda r: all(_mentions_any(r, [words]) for words in KERAS_3_FIT_WORDS),
        FailureClass.USER,
        None,
        f". {KERAS_3_FIT}",
    ),
    (is_secondary_failure, FailureClass.UNKNOWN, None, ""),
    (
        lambda r: r.error is not None and _mentions_any(r, CHILD_KILLED),
        FailureClass.INFRASTRUCTURE,
        None,
        "; a signal killed one of its child processes",
    ),
    (lambda r: r.error is None and r.exit_code in _BY_SHELL, FailureClass.INFRASTRUCTURE, None, ""),
    (
        lambda r: r.error is not None and r.error.is_internal,
        FailureClass.INTERNAL,
        FailureCause.INTERNAL_ERROR,
        f"; {OUR_BUG}",
    ),
)
