"""PURE: finds out why ranks ended, which rank is to blame, and which budget pays.

``hang_proof`` judges hangs. Signals that KeepStep sent are never blamed. An error that only reports
a lost peer is secondary: the first other failure is the cause. Equal causes at the same place have
equal signatures.
"""

import signal as signals
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from keepstep.frameworks.registry import BASES, KERAS_3_FIT, LOST_PEER_ABORTS
from keepstep.launcher.drills import REHEARSAL
from keepstep.snapshot.writing.admission import UNPROTECTED, NoRoomForSnapshots
from keepstep.system.accelerators.error_texts import ABORTED_BY_GLOO, GpuFault
from keepstep.system.accelerators.vendors import GpuFaultMatch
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
_SHELL_SIGNAL_BASE = 128
_BY_SHELL = {_SHELL_SIGNAL_BASE + n: signals.Signals(n).name for n in (4, 6, 7, 8, 9, 11, 15)}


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
    node: str | None = None  # the node to blame, if ``evidence`` names it
    is_unwitnessed: bool = False  # no agent is left that knows how far the ranks came

    @property
    def from_outside(self) -> bool:
        """Whether a drill ended the rank, or a kill that was not for lack of memory."""
        if self.drill is not None:
            return True
        signal = self.signal
        if signal is None:  # a shell reports the signal in its exit code
            signal = (self.exit_code or 0) - _SHELL_SIGNAL_BASE
        return self.kind == FailureClass.INFRASTRUCTURE and signal in KILLS


def has_failed(rank: RankReport) -> bool:
    """Return whether the rank ended with a nonzero code, or by a signal that we did not send.

    A serving rank must not exit at all.
    """
    exited = rank.exit_code is not None and (rank.exit_code != 0 or rank.serves)
    return not rank.signaled_by_us and (exited or rank.signal is not None)


def is_secondary_failure(rank: RankReport) -> bool:
    """Return whether the rank failed only because it lost a peer.

    That shows in one of three ways: in an error of NCCL or the GPU, in an abort by a library, or in
    the text of an exception or the log (SECONDARY).
    """
    if not has_failed(rank):
        return False
    gpu_error = _find_relevant_gpu_error(rank)
    if gpu_error is not None:
        # The faults in WAITED mean that a peer was lost or never came. An error without a specific
        # cause counts only if its messages contain a text from SECONDARY.
        if gpu_error.fault in gpu_faults.WAITED:
            return True
        return _is_vague(gpu_error) and any(words in _gpu_messages(rank) for words in SECONDARY)
    if _is_ended_by_signal(rank):  # some libraries abort the process when they lose a peer
        abort_texts = (ABORTED_BY_GLOO, *LOST_PEER_ABORTS)
        return rank.signal == signals.SIGABRT and _has_printed(rank, abort_texts)
    # PyTorch raises the same type of exception for a lost store and for a port that is in use.
    if not _mentions_any(rank, SECONDARY) or _message_has_any(rank, ADDRESS_IN_USE):
        return False
    # In a job with roles, such as chief and workers, a remote call also fails when the script has
    # raised an error on the other rank. The text looks similar, but no peer is lost.
    is_remote = rank.role and _mentions_any(rank, REMOTE_OPERATION)
    return not (is_remote and _mentions_any(rank, REMOTE_USER_ERRORS))


def judge_failure(ranks: Sequence[RankReport]) -> FailureVerdict | None:
    """Return the verdict on one generation, or None if no rank failed.

    It blames the earliest failure, but prefers those that cannot have followed from another.
    """
    # False sorts first. So independent failures come first, then errors that may be due to a lost
    # peer, and last those that certainly are.
    failures = sorted(
        (rank for rank in ranks if has_failed(rank)),
        key=lambda rank: (
            is_secondary_failure(rank),
            _is_ambiguous(rank),
            rank.ended_at or 0.0,
            rank.rank,
        ),
    )
    if not failures:
        return None
    first = failures[0]
    left_early = [rank for rank in ranks if rank.exit_code == 0 and not rank.signaled_by_us]
    if is_secondary_failure(first) and left_early:  # the lost peer has simply exited
        early = min(left_early, key=lambda rank: rank.ended_at or 0.0)
        return _judge_early_exit(early, first)
    if first.launcher_lost:
        evidence = (
            f"the ranks on node {first.place.label} ended, because their parent process exited"
        )
        signature = f"launcher_lost {first.node_index}"
        return FailureVerdict(
            FailureClass.INFRASTRUCTURE,
            FailureCause.LAUNCHER_LOST,
            rank=None,
            evidence=evidence,
            signature=signature,
            at=first.ended_at or 0.0,
        )
    gpu_error = _find_relevant_gpu_error(first)
    if gpu_error is not None:
        return _judge_gpu_error(first, gpu_error)
    return _judge_signal(first) if _is_ended_by_signal(first) else _judge_exit(first)


def has_only_secondary_failures(ranks: Sequence[RankReport]) -> bool:
    """Return whether all failures so far are lost peers, so that the real cause may still appear.

    The cause can appear only in a rank that still runs. If a rank has exited with code 0, that exit
    is the cause, and there is nothing to wait for.
    """
    failures = [report for report in ranks if has_failed(report)]
    running = [report for report in ranks if report.exit_code is None and report.signal is None]
    return (
        bool(failures)
        and bool(running)
        and all(is_secondary_failure(report) for report in failures)
        and not any(report.exit_code == 0 for report in ranks)
    )


def judge_success(
    ranks: Sequence[RankReport], steps: int | None, missing: Sequence[str], now: float
) -> FailureVerdict | None:
    """Return a verdict if ranks that all exited with code 0 have not met the job's ``success``.

    ``steps`` is the step that each rank must reach, and ``missing`` are the files that no node has.
    Returns None if the job is complete.
    """
    behind = [rank for rank in ranks if steps is not None and _find_reached_step(rank) < steps]
    if not behind and not missing:
        return None
    problems = []
    blamed = None
    tail = ""
    if behind:
        first = behind[0]
        blamed = first.rank
        tail = first.tail
        reached = _find_reached_step(first)
        problems.append(f"rank {blamed} only reached step {reached} of success.steps = {steps}")
        if first.counted:
            problems.append(
                "KeepStep counted the optimizer's updates, so use `outputs` instead if the script "
                "counts differently"
            )
    if missing:
        problems.append(f"success.files not found: {', '.join(missing[:5])}")
    evidence = f"all ranks exited with code 0, but the job is incomplete: {'; '.join(problems)}"
    at = max((report.ended_at or now for report in ranks), default=now)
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


def judge_idle_resume(
    ranks: Sequence[RankReport], best_step: int, is_mid_training: bool, now: float
) -> FailureVerdict | None:
    """Return a verdict if the ranks have restarted in mid-training, and ended without a step."""
    first = ranks[0]
    if not best_step or any(
        rank.step or rank.has_updates or rank.has_stepped_down for rank in ranks
    ):
        return None
    if first.restored is None and is_mid_training:
        evidence = (
            f"the restarted script skipped its training, which had not ended at step {best_step}. "
            "Let it skip a training only for a file that it writes after the last step"
        )
    elif first.restored is not None and first.restored < best_step:
        evidence = (
            f"the script resumed at step {first.restored} and ended without another, although it "
            f"had reached step {best_step} before. Its loop must go on from `run.steps`, or use "
            "`run.epochs` if it counts epochs"
        )
    else:
        return None
    return FailureVerdict(
        FailureClass.USER, FailureCause.INCOMPLETE, first.rank, evidence, "idle_resume", now
    )


def _find_reached_step(rank: RankReport) -> int:
    return max(rank.step or 0, rank.restored or 0)


def judge_unseen_files(files: Sequence[str], now: float) -> FailureVerdict:
    """Return the verdict for a node that does not report whether it has the files.

    The script is not to blame.
    """
    evidence = (
        "all ranks exited with code 0, but some nodes did not report whether success.files "
        f"exist: {', '.join(files[:5])}"
    )
    return FailureVerdict(
        FailureClass.INFRASTRUCTURE,
        FailureCause.STORAGE_UNAVAILABLE,
        None,
        evidence,
        "files_unseen",
        now,
    )


def _judge_early_exit(early: RankReport, victim: RankReport) -> FailureVerdict:
    """Blame a rank that exited with code 0 while ``victim`` still needed it."""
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


def _is_ended_by_signal(rank: RankReport) -> bool:
    """Return whether a signal is the reason for the rank's end.

    If the script has raised an exception before, that is the reason, and a crash only followed it.
    But a kill, a drill or an abort after a lost peer counts even then.
    """
    from_outside = (
        rank.signal in KILLS or rank.drill is not None or _has_printed(rank, LOST_PEER_ABORTS)
    )
    return rank.signal is not None and (rank.error is None or from_outside)


def _find_relevant_gpu_error(rank: RankReport) -> GpuFaultMatch | None:
    """Return the rank's GPU error, unless a kill or a clearer message explains its failure."""
    gpu_error = None if rank.signal in KILLS else find_gpu_fault(rank)
    # A GPU error that names no specific cause gives way to an exception with one of these texts.
    clearer_texts = (*ADDRESS_IN_USE, *OUT_OF_MEMORY_WORDS, *DISK_FULL_WORDS)
    is_vague = gpu_error is not None and _is_vague(gpu_error)
    if is_vague and rank.error and _message_has_any(rank, clearer_texts):
        return None
    return gpu_error


def _is_vague(gpu_error: GpuFaultMatch) -> bool:
    """Return whether the error names no specific cause. ``GpuFault`` lists those last."""
    return gpu_error.fault >= GpuFault.SYSTEM


def _is_ambiguous(rank: RankReport) -> bool:
    """Return whether another rank's failure may have caused this one's.

    NCCL reports some lost peers as system errors.
    """
    gpu_error = _find_relevant_gpu_error(rank)
    return gpu_error is not None and _is_vague(gpu_error)


def _judge_gpu_error(rank: RankReport, gpu_error: GpuFaultMatch) -> FailureVerdict:
    """Return the verdict on a rank that has failed with an error of its GPU or of NCCL."""
    # An unspecific error counts as a lost peer if its text says so.
    fault = GpuFault.LOST_PEER if is_secondary_failure(rank) else gpu_error.fault
    kind, cause, _ = gpu_faults.MEANINGS[fault]
    evidence = gpu_faults.describe_gpu_fault(rank, gpu_error)
    excerpt = gpu_faults.extract_excerpt(rank, gpu_error)
    # The signature identifies equal failures. Kernels run asynchronously, so the same error shows
    # up at changing lines of the script. Only for a lack of memory is the line reliable enough.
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
    """Return the verdict on a rank that a signal has killed, maybe for lack of memory."""
    assert rank.signal is not None
    is_named = rank.signal in set(signals.Signals)
    name = signals.Signals(rank.signal).name if is_named else f"signal {rank.signal}"
    # The same crash may hit any rank, so only the signature of a kill includes the rank.
    rank_suffix = f" rank {rank.rank}" if rank.signal in KILLS else ""
    kind = FailureClass.INFRASTRUCTURE
    cause = FailureCause.SIGNAL
    signature = f"signal {name}{rank_suffix}"
    sender = "the rehearsal" if rank.drill == REHEARSAL else f"drill {rank.drill}"
    detail = f", sent by {sender}" if rank.drill else ""
    # ``oom_killed`` says that the kernel has killed some process for memory, but not which. After
    # a drill, we know better.
    is_for_memory = rank.drill == "oom" or (rank.oom_killed is not None and rank.drill is None)
    if rank.signal == signals.SIGKILL and is_for_memory:
        kind = FailureClass.OUT_OF_MEMORY
        cause = FailureCause.OOM_KILLED
        signature = "oom_killed"
        detail = f": {rank.oom_killed or 'it ran out of memory'}"
        if rank.drill:
            detail += f" (drill {rank.drill})"
    evidence = f"rank {rank.rank} was killed by {name}{detail}"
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
    """Return the verdict on a rank that has ended with an exception or an exit code.

    There are three cases: a drill has made it exit, it has only an exit code, or it has reported an
    exception.
    """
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
    kind, cause, extra_evidence = _classify_exit(rank)
    if error is None:
        signal_name = _BY_SHELL.get(rank.exit_code or 0)
        killed = f": its command was killed by {signal_name}" if signal_name else ""
        evidence = f"rank {rank.rank} exited with code {rank.exit_code}{killed}{extra_evidence}"
        signature = f"{cause or 'exit code'} {rank.exit_code} rank {rank.rank}"
        return FailureVerdict(
            kind,
            cause or FailureCause.EXIT_CODE,
            rank.rank,
            evidence,
            signature,
            at,
            rank.tail,
            rank.exit_code,
        )
    # Attribute the exception to a drill only if the drill "oom" has led to an out-of-memory error.
    drill = rank.drill if rank.drill == "oom" and kind == FailureClass.OUT_OF_MEMORY else None
    evidence = f"rank {rank.rank} raised {error.summary}{extra_evidence}"
    signature = f"{error.type} at {error.place}"
    return FailureVerdict(
        kind,
        cause or FailureCause.EXCEPTION,
        rank.rank,
        evidence,
        signature,
        at,
        error.traceback[-gpu_faults.EXCERPT_CHARS :],
        rank.exit_code,
        rank.signal,
        drill,
    )


def _classify_exit(rank: RankReport) -> tuple[FailureClass, FailureCause | None, str]:
    """Return the failure's class, its cause, and text to add to the evidence.

    The first row of CLASSES that applies decides. Without one, it is an error of the script. The
    cause is None if the exception or the exit code itself is the cause.
    """
    # This text is used only by a row that has recognized a "disk full" error.
    disk_text = rank.disk_full or "the error says so, but there is free space now"
    for applies, kind, cause, addition in CLASSES:
        if applies(rank):
            return kind, cause, addition.format(oom_killed=rank.oom_killed, disk=disk_text)
    return FailureClass.USER, None, ""


def _mentions_any(rank: RankReport, words: Sequence[str]) -> bool:
    """Return whether the rank's exception or traceback has one of ``words``.

    Without an exception, it searches the last log lines.
    """
    text = rank.error.message + rank.error.traceback if rank.error else rank.tail
    return any(word in text for word in words)


def _has_printed(rank: RankReport, texts: Sequence[str]) -> bool:
    return any(text in rank.tail or text in rank.last_words for text in texts)


def _gpu_messages(rank: RankReport) -> str:
    return rank.last_words + (rank.error.message if rank.error else "")


def _has_raised_any(rank: RankReport, names: Sequence[str]) -> bool:
    """Return whether the rank's exception has one of these class names, in any module."""
    return rank.error is not None and rank.error.type.rsplit(".", 1)[-1] in names


def _message_has_any(rank: RankReport, words: Sequence[str]) -> bool:
    """Like ``_mentions_any``, but it leaves out the traceback."""
    text = rank.error.message if rank.error else rank.tail
    return any(word in text for word in words)


def _is_disk_full(rank: RankReport) -> bool:
    """Return whether the error says so, or a disk was full and may have caused this error."""
    if _message_has_any(rank, DISK_FULL_WORDS):
        return True
    return rank.disk_full is not None and not _has_raised_any(rank, NEVER_DISK_FULL)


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
    (
        lambda r: _has_raised_any(r, ["AmbiguousStage"]) or _mentions_any(r, [".AmbiguousStage: "]),
        FailureClass.USER,
        FailureCause.AMBIGUOUS_STAGE,
        "",
    ),
    (lambda r: _has_raised_any(r, OUT_OF_MEMORY_TYPES), FailureClass.OUT_OF_MEMORY, None, ""),
    (
        lambda r: r.error is not None and _message_has_any(r, OUT_OF_MEMORY_WORDS),
        FailureClass.OUT_OF_MEMORY,
        None,
        "",
    ),
    (
        lambda r: (
            r.oom_killed is not None
            and (
                r.exit_code == _SHELL_SIGNAL_BASE + signals.SIGKILL
                or _mentions_any(r, CHILD_KILLED)
            )
        ),
        FailureClass.OUT_OF_MEMORY,
        FailureCause.OOM_KILLED,
        ": {oom_killed}",
    ),
    (_is_disk_full, FailureClass.DISK_FULL, FailureCause.DISK_FULL, "; disk full: {disk}"),
    (
        lambda r: _message_has_any(r, ADDRESS_IN_USE),
        FailureClass.INFRASTRUCTURE,
        None,
        " (the port is in use. If your script sets it, use another port, or 0 for any free one)",
    ),
    (
        lambda r: _has_raised_any(r, STALE_STATE_TYPES),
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
    (lambda r: _has_raised_any(r, ["ProgramFailed"]), FailureClass.USER, None, ""),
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
