"""PURE: decides from stacks whether a silent group is stuck for certain, and which rank the others
wait for.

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
    """``age`` and ``limit`` in seconds; ``since``: Unix time of the last sign of life; ``name``:
    the setting behind the limit.
    """

    age: float
    since: float
    limit: float
    name: str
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
        idle = (
            f" and no sign of progress for {self.age - self.progress_s:.1f} s"
            if self.has_progressed
            else ""
        )
        return (
            f"no {'step' if self.steps else 'log output and no CPU time'} for {self.age:.1f} "
            f"s{idle}"
        )

    @property
    def setting(self) -> str:
        return f"the limit is {format_duration(self.limit)}, set by {self.name}"


class RankActivity(StrEnum):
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
    own = stacks.own
    children = [c for c in stacks.children if c.os_state not in (None, "Z")]
    loaders = (
        [c for c in children if not _has_frame(c.frames[:INNERMOST], LOADER_IDLE)]
        if _has_frame(_inner_frames(own), LOADER)
        else None
    )
    if loaders and any(c.os_state == STOPPED for c in loaders):
        return RankActivity.STOPPED
    if any(p.works is not False for p in (own, *children)):
        return RankActivity.BUSY
    if _has_frame(own.frames[:1], PEERS):
        return RankActivity.BUSY if on_gpus else RankActivity.IN_COLLECTIVE
    if loaders is not None:
        return (
            RankActivity.STUCK
            if loaders and all(_is_stuck(c, files) for c in loaders)
            else RankActivity.BUSY
        )
    if own.waits_for is KernelWait.PROCESS and not (
        children and all(_is_stuck(c, files) for c in children)
    ):
        return RankActivity.BUSY
    return RankActivity.STUCK if _is_stuck(own, files) else RankActivity.BUSY


def _is_stuck(process: ProcessStack, files: bool) -> bool:
    """Return whether it waits for a Python lock that none of its threads can release, for a file,
    or for a process.

    The caller checks that process too. Locks in native code prove nothing, because we cannot see
    its threads.
    """
    if process.helper is not None:
        return False
    if process.waits_for is KernelWait.LOCK:
        return bool(process.frames) and all(
            _package(frame) is None for frame in _inner_frames(process)
        )
    return process.waits_for is KernelWait.PROCESS or (
        files and process.waits_for is KernelWait.FILE
    )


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
    if len(ranks) < spec.world_size or any(
        r.ended_at or r.phase is RankPhase.DONE or (steps and (r.step or 0) >= steps) for r in ranks
    ):
        return False
    found = [
        classify_activity(r, stacks.get(r.rank), spec.resources.gpus_per_node > 0, files=not again)
        for r in ranks
    ]
    return RankActivity.STOPPED in found or (
        RankActivity.BUSY not in found
        and (RankActivity.STUCK in found or are_collectives_stuck(stacks.values()))
    )


def judge_hang(
    ranks: Sequence[RankReport],
    stacks: Mapping[int, RankStacks],
    silence: GroupSilence,
    certain: bool = False,
) -> FailureVerdict:
    """Return the verdict on a hang. ``certain``: it is proven; ``stacks`` may lack ranks."""
    blamed, why, kind, place = _blame(ranks, stacks)
    if blamed is not None and blamed.drill:
        kind = FailureClass.INFRASTRUCTURE
    named = f"rank {blamed.rank} is blamed: {why}" if blamed is not None else why
    setting = (
        "timeouts.deadlock_s sets how soon KeepStep acts on proof of a hang"
        if certain
        else silence.setting
    )
    signature = (
        f"hang at {place}"
        if place
        else f"hang rank {blamed.rank}"
        if blamed is not None
        else "hang"
    )
    rank = None if blamed is None else blamed.rank
    own = stacks.get(rank) if rank is not None else None
    return FailureVerdict(
        kind,
        FailureCause.HANG,
        rank,
        f"{silence.said}; {named}",
        signature,
        silence.since,
        excerpt=(own.text if own is not None else "")
        or (blamed.tail if blamed is not None else ""),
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
        and classify_activity(r, stacks[r.rank], False) is RankActivity.BUSY
        and not is_in_collective(stacks[r.rank].own)
    ]
    first = min(busy or ranks, key=lambda r: (r.step or 0, r.rank))
    place = _place(stacks, first) or (
        "busy after its last step" if first.phase is RankPhase.DONE else f"in phase {first.phase}"
    )
    name, _, line = place.partition(" (")
    where = (
        place
        if not line
        else f"at {line.rstrip(')')}"
        if name == "<module>"
        else f"in {name}() ({line}"
    )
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
    return (
        first.rank,
        place,
        f"{stage}rank {first.rank} has been {where} for {silence.age:.0f} s{also}. {limit}",
    )


def _phases(ranks: Sequence[RankReport]) -> str:
    """Describe the phase of each rank."""
    by_phase: dict[str, list[int]] = {}
    for rank in ranks:
        by_phase.setdefault(
            f"{rank.phase or RankPhase.STEP}" if rank.ended_at is None else "ended", []
        ).append(rank.rank)
    if len(by_phase) == 1:
        return f"phase {next(iter(by_phase))}"
    return "phases: " + ", ".join(
        f"{phase} (rank{'s' * (len(who) > 1)} {', '.join(map(str, who[:8]))})"
        for phase, who in by_phase.items()
    )


def trim_stacks(stacks: Mapping[int, RankStacks], first: int | None) -> dict[int, str]:
    """Return the stack texts that fit the size limits, the blamed rank's first."""
    texts: dict[int, str] = {}
    room = TEXT_OF_ALL
    for rank in sorted(stacks, key=lambda r: (r != first, r)):
        text = stacks[rank].text[:TEXT_OF_RANK]
        if len(text) > room:
            break
        texts[rank], room = text, room - len(text)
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
    return (
        stack.frames[: stack.frames.index(stack.place)]
        if stack.place in stack.frames
        else stack.frames
    )


def _has_frame(frames: Sequence[str], parts: Sequence[str]) -> bool:
    return any(part in frame for frame in frames for part in parts)


HangBlame = tuple[RankReport | None, str, FailureClass, str | None]  # rank, why, class, place


def _blame(ranks: Sequence[RankReport], stacks: Mapping[int, RankStacks]) -> HangBlame:
    unknown = FailureClass.UNKNOWN
    stopped = [r for r in ranks if r.os_state == STOPPED]
    if stopped:
        return stopped[0], "its process is stopped (SIGSTOP)", FailureClass.INFRASTRUCTURE, None
    living = [r for r in ranks if r.ended_at is None]
    left = [r for r in ranks if r.exit_code == 0]
    if left and all(r.rank in stacks and _waits_for_peers(stacks[r.rank]) for r in living):
        return (
            left[0],
            "it exited with code 0, and the others wait for it in a collective",
            unknown,
            None,
        )
    if len(living) == 1 and not any(s.pending for s in stacks.values()):
        return _blame_outside_rank(living, stacks, alone=True)
    restoring = [r for r in living if r.phase is RankPhase.RESTORE]
    if restoring and len(restoring) < len(living):
        return (
            restoring[0],
            "it has not restored its state yet, but others have",
            unknown,
            _place(stacks, restoring[0]),
        )
    by_step = sorted(living, key=lambda r: (r.step or 0, r.rank))
    seen = [r for r in by_step if r.rank in stacks and stacks[r.rank].own.frames]
    outside = [r for r in seen if not _waits_for_peers(stacks[r.rank])]
    if outside and len(outside) < len(seen):
        return _blame_outside_rank(outside, stacks)
    drilled = [r for r in living if r.drill == "hang"]
    if drilled:
        return (
            drilled[0],
            "a drill paused its main thread inside the collective",
            FailureClass.INFRASTRUCTURE,
            None,
        )
    found = blame_by_collectives([stacks[r.rank] for r in by_step if r.rank in stacks])
    if found:
        blamed = next((r for r in living if r.rank == found[0]), None)
        return blamed, found[1], unknown, _place(stacks, blamed) if blamed else None
    if by_step and (by_step[0].step or 0) < (by_step[-1].step or 0):
        return by_step[0], "it is the furthest behind", unknown, _place(stacks, by_step[0])
    places = Counter(place for r in seen if (place := _place(stacks, r)) is not None)
    if len(places) > 1:
        listed = ", ".join(f"rank {r.rank} at {_place(stacks, r)}" for r in seen[:4])
        (most, _), *_, (fewest, count) = places.most_common()
        odd = [r for r in seen if _place(stacks, r) == fewest]
        if count == 1 and places[most] > 1:
            return (
                odd[0],
                f"it waits in a different place than the others: {listed}",
                unknown,
                fewest,
            )
        return None, f"the ranks wait in different places: {listed}", unknown, min(places)
    return None, "no rank stands out", unknown, next(iter(places), None)


def _blame_outside_rank(
    outside: Sequence[RankReport], stacks: Mapping[int, RankStacks], alone: bool = False
) -> HangBlame:
    """Blame the first rank outside the collective. ``alone``: no other rank is running."""
    rank = outside[0]
    own = stacks[rank.rank].own if rank.rank in stacks else None
    if own is None or not own.frames:
        return rank, "its Python stack could not be read", FailureClass.UNKNOWN, None
    more = (
        f"; also outside the collective: {', '.join(f'rank {r.rank}' for r in outside[1:5])}"
        if len(outside) > 1
        else ""
    )
    if _has_frame(_inner_frames(own), LOADER):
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
    at = f", called at {own.place}" if own.place and own.place not in own.frames[0] else ""
    where = (
        f"it is in {own.frames[0]}"
        if alone
        else f"it is not in the collective but in {own.frames[0]}"
    )
    waits = f", and waits for {own.waits_for}" if own.waits_for in NAMED else ""
    return rank, where + at + waits + more, FailureClass.UNKNOWN, own.place


def _place(stacks: Mapping[int, RankStacks], rank: RankReport) -> str | None:
    found = stacks.get(rank.rank)
    return found.own.place if found is not None else None
