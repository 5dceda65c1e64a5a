"""PURE: decides from stacks whether a silent group is stuck for certain, and on which rank.

A hang is certain if a process is stopped, or if every rank waits for something that cannot come:
other ranks in a collective, a lock, or a file on an idle machine. A rank that works, sleeps or
waits for a reply may continue, so only the job's time limit ends it. On GPUs, only PyTorch's flight
recorder proves a wait, because waiting ranks look busy and computing ranks may look idle.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from keepstep.common.formatting.units import format_duration
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.report import RankPhase
from workers.contract.agent_messages import KernelWait, ProcessStack, RankStacks
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.collective_waits import are_collectives_stuck, blame_by_collectives
from workers.policy.diagnosis.verdict import FailureVerdict
from workers.policy.model.causes import FailureCause

STOPPED = "T"  # in /proc
# Parts of "function (file:line)". A rank whose innermost frame contains one waits for other ranks.
PEERS = tuple(frame for row in FRAMEWORKS.values() for frame in row.waits)
COLLECTIVES = (*PEERS, *(frame for row in FRAMEWORKS.values() for frame in row.may_wait))
LOADER = ("(torch/utils/data/dataloader.py",)
LOADER_IDLE = ("(multiprocessing/queues.py",)  # an idle worker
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

    age: float  # seconds
    since: float  # Unix time of the last sign of life
    limit: float  # seconds
    name: str  # of the setting behind the limit
    steps: bool = True  # no steps; False: no log output and no CPU time, for scripts without steps
    # For this long after ``since``, a rank still showed progress; the limit counts from then.
    progress_s: float = 0.0

    @property
    def over(self) -> bool:
        return self.age - self.progress_s > self.limit

    @property
    def over_at(self) -> float:
        return self.since + self.progress_s + self.limit

    @property
    def has_progressed(self) -> bool:
        """Whether the progress is worth mentioning. Every step is followed by a batch."""
        return self.progress_s >= NOTABLE_PROGRESS_S

    @property
    def said(self) -> str:
        missing = "step" if self.steps else "log output and no CPU time"
        text = f"no {missing} for {self.age:.1f} s"
        if self.has_progressed:
            text += f" and no sign of progress for {self.age - self.progress_s:.1f} s"
        return text

    @property
    def setting(self) -> str:
        return f"the limit is {format_duration(self.limit)}, set by {self.name}"


class RankActivity(StrEnum):
    """What a running rank is doing, according to its stacks."""

    STOPPED = "stopped"
    STUCK = "stuck"  # waits for something that cannot come
    IN_COLLECTIVE = "in a collective"  # waits for other ranks
    BUSY = "busy"  # works, sleeps, waits for a reply, or unknown


def classify_activity(
    rank: RankReport, stacks: RankStacks | None, on_gpus: bool, files: bool = True
) -> RankActivity:
    """Return what a running rank is doing.

    ``files``: whether waiting for a file counts as stuck.
    """
    # Cpulimit and similar tools stop processes briefly.
    if rank.os_state == STOPPED and not (stacks and stacks.own.works):
        return RankActivity.STOPPED
    if stacks is None:
        return RankActivity.BUSY
    # A timer may end any other pause.
    if rank.drill == "hang" and stacks.own.waits_for is KernelWait.SIGNAL:
        return RankActivity.STUCK
    if stacks.pending is not None:
        return RankActivity.IN_COLLECTIVE
    main = stacks.own
    children = [c for c in stacks.children if c.os_state not in (None, "Z")]
    loaders = None
    if _has_frame(_inner_frames(main), LOADER):
        loaders = [c for c in children if not _has_frame(c.frames[:INNERMOST], LOADER_IDLE)]
    if loaders and any(c.os_state == STOPPED for c in loaders):
        return RankActivity.STOPPED
    if any(p.works is not False for p in (main, *children)):
        return RankActivity.BUSY
    if _has_frame(main.frames[:1], PEERS):
        return RankActivity.BUSY if on_gpus else RankActivity.IN_COLLECTIVE
    if loaders is not None:
        return RankActivity.STUCK if _are_all_stuck(loaders, files) else RankActivity.BUSY
    if main.waits_for is KernelWait.PROCESS and not _are_all_stuck(children, files):
        return RankActivity.BUSY
    return RankActivity.STUCK if _is_stuck(main, files) else RankActivity.BUSY


def _are_all_stuck(processes: Sequence[ProcessStack], files: bool) -> bool:
    return bool(processes) and all(_is_stuck(process, files) for process in processes)


def _is_stuck(process: ProcessStack, files: bool) -> bool:
    """Return whether it waits for a Python lock, for a file, or for a process.

    A lock counts if none of its threads can release it. Locks in native code prove nothing, because
    we cannot see its threads. The caller checks the awaited process too.
    """
    if process.helper is not None:
        return False
    if process.waits_for is KernelWait.LOCK:
        is_in_stdlib = all(_package(frame) is None for frame in _inner_frames(process))
        return bool(process.frames) and is_in_stdlib
    if process.waits_for is KernelWait.FILE:
        return files
    return process.waits_for is KernelWait.PROCESS


def _package(frame: str) -> str | None:
    """Return the package or module of a frame; None for the standard library."""
    name = frame.partition("(")[2].partition("/")[0].partition(".")[0]
    return None if name in sys.stdlib_module_names else name


def is_hang_proven(
    spec: GroupSpec,
    ranks: Sequence[RankReport],
    stacks: Mapping[int, RankStacks],
    again: bool = False,
) -> bool:
    """Return whether no further step can come.

    Always False once a rank has ended or made its last step. ``again``: a restart did not help
    or may cut a save short, so a rank that waits for a file gets more time.
    """
    steps = spec.success.steps
    if len(ranks) < spec.world_size:
        return False
    for rank in ranks:
        if rank.ended_at or rank.phase is RankPhase.DONE or (steps and (rank.step or 0) >= steps):
            return False
    on_gpus = spec.resources.gpus_per_node > 0
    activities = [classify_activity(r, stacks.get(r.rank), on_gpus, files=not again) for r in ranks]
    if RankActivity.STOPPED in activities:
        return True
    if RankActivity.BUSY in activities:
        return False
    return RankActivity.STUCK in activities or are_collectives_stuck(stacks.values())


def judge_hang(
    ranks: Sequence[RankReport],
    stacks: Mapping[int, RankStacks],
    silence: GroupSilence,
    certain: bool = False,
) -> FailureVerdict:
    """Return the verdict on a hang. ``certain``: it is proven; ``stacks`` may lack ranks."""
    blamed, why, kind, place = _blame(ranks, stacks)
    rank = None
    signature = "hang"
    excerpt = ""
    if blamed is not None:
        rank = blamed.rank
        why = f"rank {rank} is blamed: {why}"
        signature = f"hang rank {rank}"
        stack_text = stacks[rank].text if rank in stacks else ""
        excerpt = stack_text or blamed.tail
        if blamed.drill:
            kind = FailureClass.INFRASTRUCTURE
    if place:
        signature = f"hang at {place}"
    if certain:
        setting = "timeouts.deadlock_s sets how soon KeepStep acts on proof of a hang"
    else:
        setting = silence.setting
    return FailureVerdict(
        kind,
        FailureCause.HANG,
        rank,
        f"{silence.said}; {why}",
        signature,
        silence.since,
        excerpt=excerpt,
        drill=blamed.drill if blamed is not None else None,
        stacks=trim_stacks(stacks, rank),
        advice=f"{_phases(ranks)}; {setting}",
    )


def describe_pause(
    ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks], silence: GroupSilence
) -> tuple[int | None, str, str]:
    """Return (rank, place, message) for a pause in which a rank may still be working."""
    busy = [
        r
        for r in ranks
        if r.rank in stacks
        and classify_activity(r, stacks[r.rank], on_gpus=False) is RankActivity.BUSY
        and not is_in_collective(stacks[r.rank].own)
    ]
    first = min(busy or ranks, key=lambda r: (r.step or 0, r.rank))
    place = _place(stacks, first)
    if not place:
        is_done = first.phase is RankPhase.DONE
        place = "busy after its last step" if is_done else f"in phase {first.phase}"
    where = _describe_place(place)
    also = "; other ranks wait for it" if len(ranks) > 1 else ""
    if len(busy) > 1:
        also = f"; {len(busy) - 1} more rank{'s are' if len(busy) > 2 else ' is'} busy too"
    counted = " without a sign of progress" if silence.has_progressed else ""
    limit = (
        f"KeepStep restarts the job only after {format_duration(silence.limit)}{counted}, "
        f"set by {silence.name}"
    )
    if math.isinf(silence.limit):
        limit = (
            "KeepStep restarts the job only with proof of a hang, "
            f"or if you set {silence.name} and the job is idle for that long"
        )
    stage = "the job is still starting: " if silence.name == "timeouts.start_s" else ""
    message = f"{stage}rank {first.rank} has been {where} for {silence.age:.0f} s{also}. {limit}"
    return first.rank, place, message


def _describe_place(place: str) -> str:
    """Turn "function (file:line)" into words that fit a sentence."""
    function, _, line = place.partition(" (")
    if not line:
        return place
    if function == "<module>":
        return f"at {line.rstrip(')')}"
    return f"in {function}() ({line}"


def _phases(ranks: Sequence[RankReport]) -> str:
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
    """Return the stack texts that fit the size limits, the blamed rank's first."""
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
    """Return whether it seems to wait for other ranks.

    User code called by DDP, such as forward(), does not count.
    """
    return stack.in_compiled_call or _has_frame(_inner_frames(stack)[:INNERMOST], COLLECTIVES)


def _waits_for_peers(stacks: RankStacks) -> bool:
    """Return whether a rank seems to wait for others. On a GPU, its stack may be anywhere."""
    return stacks.pending is not None or is_in_collective(stacks.own)


def _inner_frames(stack: ProcessStack) -> Sequence[str]:
    """Return the frames that the user's innermost line has called."""
    if stack.place in stack.frames:
        return stack.frames[: stack.frames.index(stack.place)]
    return stack.frames


def _has_frame(frames: Sequence[str], parts: Sequence[str]) -> bool:
    return any(part in frame for frame in frames for part in parts)


HangBlame = tuple[RankReport | None, str, FailureClass, str | None]  # rank, why, class, place


def _blame(ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks]) -> HangBlame:
    unknown = FailureClass.UNKNOWN
    stopped = [r for r in ranks if r.os_state == STOPPED]
    if stopped:
        return stopped[0], "its process is stopped (SIGSTOP)", FailureClass.INFRASTRUCTURE, None
    living = [r for r in ranks if r.ended_at is None]
    exited = [r for r in ranks if r.exit_code == 0]
    if exited and all(r.rank in stacks and _waits_for_peers(stacks[r.rank]) for r in living):
        why = "it exited with code 0, and the others wait for it in a collective"
        return exited[0], why, unknown, None
    if len(living) == 1 and not any(s.pending for s in stacks.values()):
        return _blame_outside_rank(living, stacks, alone=True)
    restoring = [r for r in living if r.phase is RankPhase.RESTORE]
    if restoring and len(restoring) < len(living):
        why = "it has not restored its state yet, but others have"
        return restoring[0], why, unknown, _place(stacks, restoring[0])
    by_step = sorted(living, key=lambda r: (r.step or 0, r.rank))
    with_frames = [r for r in by_step if r.rank in stacks and stacks[r.rank].own.frames]
    outside = [r for r in with_frames if not _waits_for_peers(stacks[r.rank])]
    if outside and len(outside) < len(with_frames):
        return _blame_outside_rank(outside, stacks)
    drilled = [r for r in living if r.drill == "hang"]
    if drilled:
        why = "a drill paused its main thread inside the collective"
        return drilled[0], why, FailureClass.INFRASTRUCTURE, None
    by_collectives = blame_by_collectives([stacks[r.rank] for r in by_step if r.rank in stacks])
    if by_collectives:
        number, why = by_collectives
        blamed = next((r for r in living if r.rank == number), None)
        place = _place(stacks, blamed) if blamed else None
        return blamed, why, unknown, place
    if by_step and (by_step[0].step or 0) < (by_step[-1].step or 0):
        return by_step[0], "it is the furthest behind", unknown, _place(stacks, by_step[0])
    return _blame_by_place(with_frames, stacks)


def _blame_by_place(ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks]) -> HangBlame:
    """Blame a rank that waits alone in its place, while others share one."""
    unknown = FailureClass.UNKNOWN
    places = [_place(stacks, rank) for rank in ranks]
    counts = Counter(place for place in places if place is not None)
    if len(counts) <= 1:
        return None, "no rank stands out", unknown, min(counts, default=None)
    listed = ", ".join(f"rank {r.rank} at {_place(stacks, r)}" for r in ranks[:4])
    rarest, count = counts.most_common()[-1]
    if count == 1 and max(counts.values()) > 1:
        why = f"it waits in a different place than the others: {listed}"
        return ranks[places.index(rarest)], why, unknown, rarest
    return None, f"the ranks wait in different places: {listed}", unknown, min(counts)


def _blame_outside_rank(
    outside: Sequence[RankReport], stacks: Mapping[int, RankStacks], alone: bool = False
) -> HangBlame:
    """Blame the first rank outside the collective. ``alone``: no other rank is running."""
    rank = outside[0]
    main = stacks[rank.rank].own if rank.rank in stacks else None
    if main is None or not main.frames:
        return rank, "its Python stack could not be read", FailureClass.UNKNOWN, None
    others = ", ".join(f"rank {r.rank}" for r in outside[1:5])
    more = f"; also outside the collective: {others}" if others else ""
    if _has_frame(_inner_frames(main), LOADER):
        for child in stacks[rank.rank].children:
            if child.os_state == STOPPED:
                why = (
                    f"it waits for its data loader process {child.pid}, which is stopped (SIGSTOP)"
                )
                return rank, why + more, FailureClass.INFRASTRUCTURE, _place(stacks, rank)
        busy = [
            c
            for c in stacks[rank.rank].children
            if c.frames and not _has_frame(c.frames[:INNERMOST], LOADER_IDLE)
        ]
        if busy:
            why = (
                f"it waits for its data loader process {busy[0].pid}, "
                f"which is in {busy[0].frames[0]}"
            )
            return rank, why + more, FailureClass.UNKNOWN, busy[0].place
    at = f", called at {main.place}" if main.place and main.place not in main.frames[0] else ""
    if alone:
        where = f"it is in {main.frames[0]}"
    else:
        where = f"it is not in the collective but in {main.frames[0]}"
    waits = f", and waits for {main.waits_for}" if main.waits_for in NAMED else ""
    return rank, where + at + waits + more, FailureClass.UNKNOWN, main.place


def _place(stacks: Mapping[int, RankStacks], rank: RankReport) -> str | None:
    rank_stacks = stacks.get(rank.rank)
    return rank_stacks.own.place if rank_stacks is not None else None
