"""PURE: decides from stacks whether a silent group is stuck for certain, and on which rank.

A hang is certain if a process is stopped, or if every rank waits for something that cannot come:
other ranks in a collective, a lock, or a file on an idle machine. A rank that works, sleeps or
waits for a reply may continue, so only the job's time limit ends it.

On GPUs, waiting ranks look busy and computing ranks may look idle, so only PyTorch's flight
recorder proves a wait. A pending collective proves nothing by itself: the CPU queues it and goes
on, and the GPU may compute for minutes before it gets there.
"""

import math
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from keepstep.common.formatting import format_duration
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.report import RankPhase
from workers.contract.agent_messages import KernelWait, ProcessStack, RankStacks
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import FailureCause

STOPPED = "T"  # in /proc
# Parts of "function (file:line)". A rank whose innermost frame contains one waits for other ranks.
PEER_WAIT_FRAMES = tuple(frame for row in FRAMEWORKS.values() for frame in row.waits)
COLLECTIVE_FRAMES = (
    *PEER_WAIT_FRAMES,
    *(frame for row in FRAMEWORKS.values() for frame in row.may_wait),
)
LOADER_FRAMES = ("(torch/utils/data/dataloader.py",)
IDLE_LOADER_FRAMES = ("(multiprocessing/queues.py",)  # an idle worker
# The processes that multiprocessing keeps beside workers that are not forks.
HELPER_FRAMES = (
    "main (multiprocessing/forkserver.py",
    "main (multiprocessing/resource_tracker.py",
)
INNERMOST = 8  # frames that show what a process is doing
# Worth naming in a message.
NAMED = frozenset({KernelWait.LOCK, KernelWait.FILE, KernelWait.SIGNAL, KernelWait.PROCESS})
NOTABLE_PROGRESS_S = 1.0
# Characters of stacks in an incident.
TEXT_OF_RANK = 4096
TEXT_OF_ALL = 32_768


@dataclass(frozen=True)
class GroupSilence:
    """How long a group has shown no sign of life, and how long it may."""

    age_s: float  # seconds
    since: float  # Unix time of the last sign of life
    limit_s: float  # seconds
    setting_name: str  # of the setting behind the limit
    # No steps; False: no log output and no CPU time, for scripts without steps.
    is_about_steps: bool = True
    # For this long after ``since``, a rank still showed progress; the limit counts from then.
    progress_s: float = 0.0

    @property
    def is_over_limit(self) -> bool:
        """Whether the time without any sign of progress exceeds the limit."""
        return self.age_s - self.progress_s > self.limit_s

    @property
    def limit_reached_at(self) -> float:
        """The Unix time at which the limit is reached, unless there is more progress."""
        return self.since + self.progress_s + self.limit_s

    @property
    def has_progressed(self) -> bool:
        """Whether the progress after the last step is worth mentioning.

        A little is normal, because every step is followed by a batch.
        """
        return self.progress_s >= NOTABLE_PROGRESS_S

    @property
    def description(self) -> str:
        """The silence in words, for a message."""
        missing = "step" if self.is_about_steps else "log output and no CPU time"
        text = f"no {missing} for {self.age_s:.1f} s"
        if self.has_progressed:
            text += f" and no sign of progress for {self.age_s - self.progress_s:.1f} s"
        return text

    @property
    def limit_description(self) -> str:
        """The limit and the setting behind it in words, for a message."""
        return f"the limit is {format_duration(self.limit_s)}, set by {self.setting_name}"


class RankActivity(StrEnum):
    """What a running rank is doing, according to its stacks."""

    STOPPED = "stopped"
    STUCK = "stuck"  # waits for something that cannot come
    IN_COLLECTIVE = "in a collective"  # waits for other ranks
    BUSY = "busy"  # works, sleeps, waits for a reply, or unknown


def classify_activity(
    rank: RankReport, stacks: RankStacks | None, on_gpus: bool, files: bool = True
) -> RankActivity:
    """Return what a running rank is doing. In doubt, it is BUSY, which proves no hang.

    ``files``: whether waiting for a file counts as stuck.
    """
    # Tools such as cpulimit stop a process only briefly, so it must not have worked meanwhile.
    if rank.os_state == STOPPED and not (stacks and stacks.main_process.is_active):
        return RankActivity.STOPPED
    if stacks is None:
        return RankActivity.BUSY
    # The drill "hang" blocks the main thread until a signal comes. Any other wait for a signal
    # proves nothing, because a timer may end it.
    if rank.drill == "hang" and stacks.main_process.waits_for is KernelWait.SIGNAL:
        return RankActivity.STUCK
    if stacks.pending_collective is not None:
        return RankActivity.IN_COLLECTIVE
    main = stacks.main_process
    children = [child for child in stacks.children if child.os_state not in (None, "Z")]  # alive
    awaited_workers = None  # the data loader's workers that have work, if the rank waits for it
    if _has_frame(_list_library_frames(main), LOADER_FRAMES):
        awaited_workers = [child for child in children if not _is_idle_worker(child)]
    if awaited_workers and any(worker.os_state == STOPPED for worker in awaited_workers):
        return RankActivity.STOPPED
    if any(process.is_active is not False for process in (main, *children)):  # None: unknown
        return RankActivity.BUSY
    # The innermost frame is a framework's function that waits for other ranks.
    if _has_frame(main.frames[:1], PEER_WAIT_FRAMES):
        # On GPUs, the process may as well be waiting for its own computation.
        return RankActivity.BUSY if on_gpus else RankActivity.IN_COLLECTIVE
    # All processes are idle. A rank that waits for its data loader or for a child process is stuck
    # only if those processes are.
    if awaited_workers is not None:
        return RankActivity.STUCK if _are_all_stuck(awaited_workers, files) else RankActivity.BUSY
    if main.waits_for is KernelWait.PROCESS and not _are_all_stuck(children, files):
        return RankActivity.BUSY
    return RankActivity.STUCK if _is_stuck(main, files) else RankActivity.BUSY


def _is_idle_worker(process: ProcessStack) -> bool:
    """Return whether a process of a data loader waits for work."""
    is_helper = _has_frame(process.frames[:2], HELPER_FRAMES)
    return is_helper or _has_frame(process.frames[:INNERMOST], IDLE_LOADER_FRAMES)


def _are_all_stuck(processes: Sequence[ProcessStack], counts_file_waits: bool) -> bool:
    return bool(processes) and all(_is_stuck(process, counts_file_waits) for process in processes)


def _is_stuck(process: ProcessStack, counts_file_waits: bool) -> bool:
    """Return whether an idle process waits for a Python lock, for a file, or for another process.

    It is not stuck while one of its other threads is busy, because that thread may end the wait. A
    lock inside a third-party library proves nothing, because we cannot see native threads. If it
    waits for another process, the caller must check whether that process is stuck too.
    """
    if process.busy_thread_place is not None:
        return False
    if process.waits_for is KernelWait.LOCK:
        is_in_stdlib = all(_find_package(frame) is None for frame in _list_library_frames(process))
        return bool(process.frames) and is_in_stdlib
    if process.waits_for is KernelWait.FILE:
        return counts_file_waits
    return process.waits_for is KernelWait.PROCESS


def _find_package(frame: str) -> str | None:
    """Return the package or module of a frame; None for the standard library."""
    _, _, path = frame.partition("(")  # a frame reads "function (torch/nn/module.py:12)"
    first_component, _, _ = path.partition("/")
    name, _, _ = first_component.partition(".")
    return None if name in sys.stdlib_module_names else name


def is_hang_proven(
    spec: GroupSpec,
    ranks: Sequence[RankReport],
    stacks: Mapping[int, RankStacks],
    again: bool = False,
) -> bool:
    """Return whether the stacks prove that the group cannot make another step.

    Always False if a rank has not reported, because that rank may be working. Also False once a
    rank has ended or made its last step, because the job may be finishing.

    With ``again``, waiting for a file is no proof. The caller sets it if the job has hung before
    and a restart has not helped, or if the script may be in the middle of its own save.
    """
    final_step = spec.success.steps
    if len(ranks) < spec.world_size:
        return False
    for rank in ranks:
        has_made_final_step = final_step and (rank.step or 0) >= final_step
        if rank.ended_at or rank.phase is RankPhase.DONE or has_made_final_step:
            return False
    on_gpus = spec.resources.gpus_per_node > 0
    activities = [
        classify_activity(report, stacks.get(report.rank), on_gpus, files=not again)
        for report in ranks
    ]
    if RankActivity.STOPPED in activities:
        return True
    if RankActivity.BUSY in activities:
        return False
    # Each rank is now either stuck or in a collective.
    return RankActivity.STUCK in activities or are_collectives_stuck(stacks.values())


def judge_hang(
    ranks: Sequence[RankReport],
    stacks: Mapping[int, RankStacks],
    silence: GroupSilence,
    certain: bool = False,
) -> FailureVerdict:
    """Return the verdict on a hang: which rank is to blame, why, and the evidence.

    ``certain``: the stacks prove the hang; otherwise the time limit is over. ``stacks`` may lack
    ranks.
    """
    blamed, why, kind, place = _choose_blamed_rank(ranks, stacks)
    rank = None
    signature = "hang"
    excerpt = ""
    if blamed is not None:
        rank = blamed.rank
        why = f"rank {rank} is blamed: {why}"
        signature = f"hang rank {rank}"
        stack_text = stacks[rank].text if rank in stacks else ""
        excerpt = stack_text or blamed.tail
        # An injected hang is not the script's fault.
        if blamed.drill:
            kind = FailureClass.INFRASTRUCTURE
    # Equal signatures count as the same failure. The place in the code identifies a hang better
    # than the rank.
    if place:
        signature = f"hang at {place}"
    if certain:
        setting = "timeouts.deadlock_s sets how soon KeepStep acts on proof of a hang"
    else:
        setting = silence.limit_description
    return FailureVerdict(
        kind,
        FailureCause.HANG,
        rank,
        f"{silence.description}; {why}",
        signature,
        silence.since,
        excerpt=excerpt,
        drill=blamed.drill if blamed is not None else None,
        stacks=trim_stacks(stacks, rank),
        advice=f"{_describe_phases(ranks)}; {setting}",
    )


def describe_pause(
    ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks], silence: GroupSilence
) -> tuple[int | None, str, str]:
    """Describe a long pause in which a rank may still be working.

    Returns the rank that most likely causes it, its place in the code, and a message for the user.
    """
    # The suspects are the ranks that work on something other than a collective. We need only a good
    # guess and no proof, so we trust the stacks as on CPUs, even if the job runs on GPUs.
    busy_ranks = [
        rank
        for rank in ranks
        if rank.rank in stacks
        and classify_activity(rank, stacks[rank.rank], on_gpus=False) is RankActivity.BUSY
        and not is_in_collective(stacks[rank.rank].main_process)
    ]
    slowest = min(busy_ranks or ranks, key=lambda rank: (rank.step or 0, rank.rank))
    place = _find_user_frame(stacks, slowest)
    if not place:
        is_done = slowest.phase is RankPhase.DONE
        place = "busy after its last step" if is_done else f"in phase {slowest.phase}"
    about_others = "; other ranks wait for it" if len(ranks) > 1 else ""
    more_busy = len(busy_ranks) - 1
    if more_busy > 0:
        ranks_are = "ranks are" if more_busy > 1 else "rank is"
        about_others = f"; {more_busy} more {ranks_are} busy too"
    prefix = "the job is still starting: " if silence.setting_name == "timeouts.start_s" else ""
    message = (
        f"{prefix}rank {slowest.rank} has been {_describe_place(place)} for {silence.age_s:.0f} s"
        f"{about_others}. {_describe_limit(silence)}"
    )
    return slowest.rank, place, message


def _describe_limit(silence: GroupSilence) -> str:
    """Return a sentence that tells the user when KeepStep would restart the silent job."""
    if math.isinf(silence.limit_s):
        return (
            "KeepStep restarts the job only with proof of a hang, "
            f"or if you set {silence.setting_name} and the job is idle for that long"
        )
    condition = " without a sign of progress" if silence.has_progressed else ""
    return (
        f"KeepStep restarts the job only after {format_duration(silence.limit_s)}{condition}, "
        f"set by {silence.setting_name}"
    )


def _describe_place(place: str) -> str:
    """Turn "function (file:line)" into words that fit a sentence."""
    function, _, location = place.partition(" (")
    if not location:
        return place
    if function == "<module>":
        return f"at {location.rstrip(')')}"
    return f"in {function}() ({location}"


def _describe_phases(ranks: Sequence[RankReport]) -> str:
    """Describe the phase of each rank."""
    by_phase: dict[str, list[int]] = {}
    for rank in ranks:
        phase = f"{rank.phase or RankPhase.STEP}" if rank.ended_at is None else "ended"
        by_phase.setdefault(phase, []).append(rank.rank)
    if len(by_phase) == 1:
        return f"phase {next(iter(by_phase))}"
    parts = []
    for phase, numbers in by_phase.items():
        noun = "ranks" if len(numbers) > 1 else "rank"
        listed = ", ".join(map(str, numbers[:8]))
        parts.append(f"{phase} ({noun} {listed})")
    return "phases: " + ", ".join(parts)


def trim_stacks(stacks: Mapping[int, RankStacks], first: int | None) -> dict[int, str]:
    """Return by rank the stack texts that fit the size limits. The rank ``first`` has priority."""
    texts: dict[int, str] = {}
    free_chars = TEXT_OF_ALL
    for rank in sorted(stacks, key=lambda r: (r != first, r)):
        text = stacks[rank].text[:TEXT_OF_RANK]
        if len(text) > free_chars:
            break
        texts[rank] = text
        free_chars -= len(text)
    return dict(sorted(texts.items()))


def is_in_collective(stack: ProcessStack) -> bool:
    """Return whether a process seems to wait for other ranks, judging by its stack.

    User code that DDP has called, such as forward(), does not count.
    """
    return stack.in_compiled_call or _has_frame(
        _list_library_frames(stack)[:INNERMOST], COLLECTIVE_FRAMES
    )


def _waits_for_peers(stacks: RankStacks) -> bool:
    """Return whether a rank seems to wait for others. On a GPU, its stack may be anywhere."""
    return stacks.pending_collective is not None or is_in_collective(stacks.main_process)


def _list_library_frames(stack: ProcessStack) -> Sequence[str]:
    """Return the frames that the innermost line of the user's code has called, innermost first."""
    if stack.place in stack.frames:
        return stack.frames[: stack.frames.index(stack.place)]
    return stack.frames


def _has_frame(frames: Sequence[str], substrings: Sequence[str]) -> bool:
    return any(substring in frame for frame in frames for substring in substrings)


class HangBlame(NamedTuple):
    """Who is to blame for a hang. ``rank`` is None if no rank stands out."""

    rank: RankReport | None
    why: str
    kind: FailureClass = FailureClass.UNKNOWN
    place: str | None = None  # where the user's code hangs


def _choose_blamed_rank(ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks]) -> HangBlame:
    """Find the rank that holds up the others. The clearest evidence is tried first."""
    stopped = [rank for rank in ranks if rank.os_state == STOPPED]
    if stopped:
        why = "its process is stopped (SIGSTOP)"
        return HangBlame(stopped[0], why, FailureClass.INFRASTRUCTURE)
    running = [rank for rank in ranks if rank.ended_at is None]
    exited = [rank for rank in ranks if rank.exit_code == 0]
    if exited and all(
        report.rank in stacks and _waits_for_peers(stacks[report.rank]) for report in running
    ):
        why = "it exited with code 0, and the others wait for it in a collective"
        return HangBlame(exited[0], why)
    # If only one rank runs, and no collective is waiting for another, that rank itself hangs.
    has_pending_collective = any(rank_stacks.pending_collective for rank_stacks in stacks.values())
    if len(running) == 1 and not has_pending_collective:
        return _blame_outside_rank(running, stacks, alone=True)
    # Some ranks are still restoring, while others are past that.
    restoring = [rank for rank in running if rank.phase is RankPhase.RESTORE]
    if restoring and len(restoring) < len(running):
        why = "it has not restored its state yet, but others have"
        return HangBlame(restoring[0], why, place=_find_user_frame(stacks, restoring[0]))
    # Some ranks are in a collective, and others are not. Blame the slowest of those outside.
    by_step = sorted(running, key=lambda rank: (rank.step or 0, rank.rank))
    with_frames = [
        rank for rank in by_step if rank.rank in stacks and stacks[rank.rank].main_process.frames
    ]
    outside_collective = [rank for rank in with_frames if not _waits_for_peers(stacks[rank.rank])]
    if outside_collective and len(outside_collective) < len(with_frames):
        return _blame_outside_rank(outside_collective, stacks)
    drilled = [rank for rank in running if rank.drill == "hang"]
    if drilled:
        why = "a drill paused its main thread inside the collective"
        return HangBlame(drilled[0], why, FailureClass.INFRASTRUCTURE)
    # The stacks show no difference, so ask the flight recorders. Then try the steps, and last the
    # lines of the user's code.
    by_collectives = blame_by_collectives(
        [stacks[report.rank] for report in by_step if report.rank in stacks]
    )
    if by_collectives:
        blamed_number, why = by_collectives
        blamed = next((rank for rank in running if rank.rank == blamed_number), None)
        return HangBlame(blamed, why, place=_find_user_frame(stacks, blamed) if blamed else None)
    if by_step and (by_step[0].step or 0) < (by_step[-1].step or 0):
        slowest = by_step[0]
        why = "it is the furthest behind"
        return HangBlame(slowest, why, place=_find_user_frame(stacks, slowest))
    return _blame_by_place(with_frames, stacks)


def _blame_by_place(ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks]) -> HangBlame:
    """Blame a rank that waits alone at its line of the user's code, while others share a line.

    Otherwise, blame no rank, and return the alphabetically first line as the place. The place
    identifies the failure, so the same hang must always get the same one.
    """
    places = [_find_user_frame(stacks, rank) for rank in ranks]
    rank_counts = Counter(place for place in places if place is not None)
    if len(rank_counts) <= 1:
        return HangBlame(rank=None, why="no rank stands out", place=min(rank_counts, default=None))
    listed = ", ".join(
        f"rank {report.rank} at {_find_user_frame(stacks, report)}" for report in ranks[:4]
    )
    rarest_place, count = rank_counts.most_common()[-1]
    if count == 1 and max(rank_counts.values()) > 1:
        why = f"it waits in a different place than the others: {listed}"
        return HangBlame(ranks[places.index(rarest_place)], why, place=rarest_place)
    why = f"the ranks wait in different places: {listed}"
    return HangBlame(rank=None, why=why, place=min(rank_counts))


def _blame_outside_rank(
    outside: Sequence[RankReport], stacks: Mapping[int, RankStacks], alone: bool = False
) -> HangBlame:
    """Blame the first of the ranks that are ``outside`` the collective, and say where it is.

    If it waits for its data loader, name the worker process. ``alone``: no other rank is running.
    """
    rank = outside[0]
    main = stacks[rank.rank].main_process if rank.rank in stacks else None
    if main is None or not main.frames:
        return HangBlame(rank, "its Python stack could not be read")
    other_names = ", ".join(f"rank {other.rank}" for other in outside[1:5])
    about_others = f"; also outside the collective: {other_names}" if other_names else ""
    if _has_frame(_list_library_frames(main), LOADER_FRAMES):
        workers = stacks[rank.rank].children
        for worker in workers:
            if worker.os_state == STOPPED:
                why = (
                    f"it waits for its data loader process {worker.pid}, which is stopped (SIGSTOP)"
                )
                return HangBlame(rank, why + about_others, FailureClass.INFRASTRUCTURE, main.place)
        for worker in workers:
            if worker.frames and not _is_idle_worker(worker):
                why = (
                    f"it waits for its data loader process {worker.pid}, "
                    f"which is in {worker.frames[0]}"
                )
                return HangBlame(rank, why + about_others, place=worker.place)
    innermost = main.frames[0]
    why = f"it is in {innermost}" if alone else f"it is not in the collective but in {innermost}"
    # The innermost frame is in a library, so add the user's line that has called it.
    if main.place and main.place not in innermost:
        why += f", called at {main.place}"
    # Mention only a wait for a lock, a file, a signal or a process.
    if main.waits_for in NAMED:
        why += f", and waits for {main.waits_for}"
    return HangBlame(rank, why + about_others, place=main.place)


def _find_user_frame(stacks: Mapping[int, RankStacks], rank: RankReport) -> str | None:
    """Return the innermost frame of the user's own code in a rank, or None if it is unknown."""
    rank_stacks = stacks.get(rank.rank)
    return rank_stacks.main_process.place if rank_stacks is not None else None


OVERDUE_S = 10.0
# The least that a collective moves per second. Only sockets can be slower than the first rate, and
# the node's counters show their traffic.
ELEMENTS_PER_S = 25e6
ELEMENTS_PER_S_WITH_TRAFFIC = 25e4
IB_TIMEOUT_UNIT_S = 4.096e-6


def compute_retry_s(spec: GroupSpec, env: Mapping[str, str]) -> float:
    """Return the longest outage of InfiniBand that NCCL survives in ranks with these variables.

    The formula and the defaults are from NCCL's guide to its environment variables.
    """
    if len(spec.nodes) == 1 or not spec.resources.gpus_per_node:
        return 0.0
    exponent = _parse_setting(env, "NCCL_IB_TIMEOUT", default=20)
    if not 0 < exponent < 32:  # NCCL then never gives up
        return math.inf
    retries = min(_parse_setting(env, "NCCL_IB_RETRY_CNT", default=7), 7)
    return IB_TIMEOUT_UNIT_S * 2.0**exponent * retries


def _parse_setting(env: Mapping[str, str], name: str, default: int) -> int:
    try:
        return max(0, int(env.get(name, default)))
    except ValueError:
        return default


def is_overdue(running_s: float, elements: int, traffic: bool, retry_s: float = 0.0) -> bool:
    """Return whether a collective of this size should have ended.

    ``traffic``: its node moves data. ``retry_s``: see ``compute_retry_s``.
    """
    elements_per_s = ELEMENTS_PER_S_WITH_TRAFFIC if traffic else ELEMENTS_PER_S
    return running_s > OVERDUE_S + retry_s + elements / elements_per_s


def are_collectives_stuck(stacks: Collection[RankStacks]) -> bool:
    """Return whether each pending collective is overdue, lacks a member, or is mismatched.

    If every rank has one, that proves a hang. In a healthy job, all members have entered the oldest
    one, and it is on time.
    """
    # By process group: the number of the last collective that all its members have entered.
    entered_by_all: dict[str, int] = {}
    for rank in stacks:
        for group, number in rank.entered.items():
            entered_by_all[group] = min(number, entered_by_all.get(group, number))
    pending = {rank.pending_collective for rank in stacks if rank.pending_collective is not None}
    operations = {(call.group, call.number, call.name) for call in pending}
    name_counts = Counter((group, number) for group, number, _ in operations)
    for call in pending:
        lacks_member = call.number > entered_by_all.get(call.group, call.number)
        # Ranks have called different operations under the same number.
        is_mismatched = name_counts[call.group, call.number] > 1
        if not (call.overdue or lacks_member or is_mismatched):
            return False
    return True


def blame_by_collectives(stacks: Collection[RankStacks]) -> tuple[int | None, str] | None:
    """Return the rank that holds up the others, or None for the rank if none stands out, and why.

    Returns None altogether if no rank has a pending collective.

    It tries three signs in turn: a rank has not entered a collective in which others wait, a single
    rank waits in another collective than the rest, or a single rank's GPU has not reached the
    collective that others have started.
    """
    pending = {
        rank.rank: rank.pending_collective for rank in stacks if rank.pending_collective is not None
    }
    if not pending:
        return None
    oldest_first = sorted(pending.values(), key=lambda call: call.number)
    newest_by_group = {call.group: call for call in oldest_first}
    idle_ranks = [rank for rank in stacks if rank.pending_collective is None]
    for idle in idle_ranks:
        missed = [
            newest_by_group[group]
            for group, number in idle.entered.items()
            if group in newest_by_group and number < newest_by_group[group].number
        ]
        if missed:
            return idle.rank, f"it has not entered {missed[0]}, in which others wait"
    rank_counts = Counter(map(str, pending.values()))
    listed = ", ".join(f"{count} in {name}" for name, count in rank_counts.most_common(4))
    # One rank is alone in its collective, while all others share one.
    if len(rank_counts) == 2 and min(rank_counts.values()) == 1 and max(rank_counts.values()) > 1:
        outlier = next(rank for rank, call in pending.items() if rank_counts[str(call)] == 1)
        return outlier, f"it waits in a different collective than the others: {listed}"
    started = {str(call) for call in pending.values() if call.started}
    late_ranks = [
        rank for rank, call in pending.items() if not call.started and str(call) in started
    ]
    if len(late_ranks) == 1:
        return late_ranks[
            0
        ], f"its GPU has not reached {pending[late_ranks[0]]}, in which others wait"
    if len(rank_counts) > 1:
        return None, f"the ranks wait in different collectives: {listed}"
    return (
        None,
        f"{next(iter(rank_counts))} does not finish, so a GPU or the network may have failed",
    )
