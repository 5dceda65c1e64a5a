"""Take Python stacks of a rank and its descendants with py-spy, and observe what these processes do
meanwhile.

py-spy only reads memory, so it works on processes that are stopped, hold the GIL or hang in C. The
answer always comes within a few seconds. If a stack is missing, its text gives the reason.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import linecache
import os
import re
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from textwrap import indent
from typing import Any

from keepstep.frameworks.pytorch.distributed.flight_recorder import ANSWER_S, ask_ranks
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.system.process_tree import list_descendants, read_process_state
from workers.contract.agent_messages import CollectiveWait, KernelWait, ProcessStack, RankStacks
from workers.evidence.activity import (
    ProcessCounters,
    classify_wait,
    machine_was_busy,
    read_counters,
    waits_for_native_thread,
    waits_for_work,
    was_busy,
)
from workers.policy.diagnosis.collective_waits import is_overdue

STACKS_S = 1.5  # time limit for py-spy
# Observation time; a working thread is scheduled several times in it, even on a busy machine.
WATCH_S = 2.0
PARALLEL_DUMPS = 16
# For a user; few at once, because the ranks may need the cores.
DESCRIBE_S = 8.0
DESCRIBE_DUMPS = 4
DESCRIBE_TRIES = 3
MAX_CHILDREN = 32  # per rank, whose stacks are taken; all are observed
# Outer frames of every script: ours, and those of the interpreter that runs it.
_OUTER_FRAMES = (
    "keepstep/launcher/start.py",
    "keepstep/launcher/warm/warm_launcher.py",
    "keepstep/launcher/launcher.py",
    "keepstep/launcher/rank_process.py",
    "keepstep/command/program.py",
    "<frozen runpy>",
)
_TIMERS = (
    "keepstep/common/stopwatch.py",
    "keepstep/frameworks/pytorch/monitoring/timing.py",
)  # they wrap calls of the script, in any of its threads
ThreadDumps = list[dict[str, Any]]
NOT_TAKEN: tuple[ThreadDumps, str] = (
    [],
    f"KeepStep takes stacks of the first {MAX_CHILDREN} child processes of a rank only",
)
# Matched against a line of source code.
TAKES_LOCK = re.compile(r"\.acquire\(|^\s*(async )?with [\w.\[\]'\"]+( as \w+)?:")
_RUNTIMES = [row.runtime for row in FRAMEWORKS.values() if row.runtime]
_ROOT = Path(__file__).parents[2]
_OURS = tuple(f"{_ROOT / package}{os.sep}" for package in ("keepstep", "workers"))
_LIBRARIES = ("site-packages", "dist-packages", f"{os.sep}lib{os.sep}python", "<frozen")


@dataclass
class StackCollector:
    """The newest stacks. ``asked_at`` identifies the request that ``stacks`` answers."""

    asked_at: float | None = None
    stacks: tuple[RankStacks, ...] = ()
    _in_progress: float | None = None

    async def gather(self, asked_at: float, pids: dict[int, int], shm: Path) -> None:
        """Take stacks, once per request."""
        if self._in_progress == asked_at:
            return
        self._in_progress = asked_at
        taken: tuple[RankStacks, ...] = ()
        with contextlib.suppress(Exception):
            taken = await asyncio.wait_for(
                asyncio.to_thread(take_stacks, pids, shm), STACKS_S + WATCH_S + 2 * ANSWER_S
            )
        self.asked_at = asked_at
        self.stacks = taken


def take_stacks(pids: dict[int, int], shm: Path | None = None) -> tuple[RankStacks, ...]:
    """Return the stacks of all ranks.

    ``pids``: rank -> process. ``shm``: where ranks answer which collective they wait in.
    """
    if shm is not None:
        ask_ranks(shm, pids)
    begun = time.monotonic()
    trees = {rank: [pid, *list_descendants(pid)] for rank, pid in pids.items()}
    all_pids = [pid for tree in trees.values() for pid in tree]
    before = {pid: read_counters(pid, begun) for pid in all_pids}
    dumped = [pid for tree in trees.values() for pid in tree[: 1 + MAX_CHILDREN]]
    with ThreadPoolExecutor(max(1, min(PARALLEL_DUMPS, len(dumped)))) as pool:
        dumps = dict(
            zip(dumped, pool.map(lambda pid: _dump(pid, begun + STACKS_S), dumped), strict=True)
        )
    time.sleep(max(0.0, begun + WATCH_S - time.monotonic()))
    after = {pid: read_counters(pid, time.monotonic()) for pid in all_pids}
    observed = {
        pid: _ProcessObservation(*dumps.get(pid, NOT_TAKEN), before[pid], after[pid])
        for pid in all_pids
    }
    answers = ask_ranks(shm, pids) if shm is not None else {}
    return tuple(
        _build_rank_stacks(rank, {pid: observed[pid] for pid in tree}, answers.get(rank, {}))
        for rank, tree in trees.items()
    )


def describe_ranks(pids: dict[int, int]) -> dict[int, str]:
    """Return the stacks of each rank for a person.

    They have no process ids, so that ranks at the same place get the same text. Unlike
    ``take_stacks``, this asks the ranks nothing, so it adds no activity and takes no answer from a
    check for hangs.
    """
    trees = {rank: [pid, *list_descendants(pid)[:MAX_CHILDREN]] for rank, pid in pids.items()}
    own_first = [*pids.values(), *(pid for tree in trees.values() for pid in tree[1:])]
    until = time.monotonic() + DESCRIBE_S
    with ThreadPoolExecutor(DESCRIBE_DUMPS) as pool:
        texts = dict(
            zip(own_first, pool.map(lambda pid: _describe(pid, until), own_first), strict=True)
        )
    described = {}
    for rank, (own, *children) in trees.items():
        kinds = sorted(Counter(texts[child] for child in children).items())
        parts = [
            f"  {count} child process{'es' * (count > 1)}\n{indent(text, '  ')}"
            for text, count in kinds
        ]
        described[rank] = "\n".join([texts[own], *parts])
    return described


def _describe(pid: int, until: float) -> str:
    for _ in range(DESCRIBE_TRIES):  # reading a stack fails if it changes meanwhile
        threads, problem = _dump(pid, until)
        if threads:
            break
    else:
        with contextlib.suppress(OSError):
            problem = f"{Path(f'/proc/{pid}/comm').read_text(errors='replace').strip()}: {problem}"
    lines = ["  stopped by a signal"] if read_process_state(pid) == "T" else []
    for thread in sorted(threads, key=lambda t: (t["os_thread_id"] != pid, t["thread_name"] or "")):
        if not (thread["thread_name"] or "").startswith("keepstep"):
            lines += [
                f"  {_name(pid, thread)}",
                *(f"    {_format_frame(f)}" for f in _frames(thread)),
            ]
    return "\n".join(
        lines if threads else [*lines, f"  no Python stack: {problem.splitlines()[0]}"]
    )


@dataclass(frozen=True)
class _ProcessObservation:
    """Observations of one process. ``problem``: why there are no Python threads."""

    threads: ThreadDumps
    problem: str
    before: ProcessCounters | None
    after: ProcessCounters | None


def _dump(pid: int, until: float) -> tuple[ThreadDumps, str]:
    """Return the Python threads of a process, or why there are none. py-spy's JSON covers one
    process only, so each gets its own call.
    """
    spy = Path(sys.executable).with_name("py-spy")
    command = [str(spy), "dump", "--nonblocking", "--json", "--full-filenames", "--pid", str(pid)]
    try:
        left = max(0.0, until - time.monotonic())
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=left,
            check=False,
            stdin=subprocess.DEVNULL,
        )
        threads: ThreadDumps = json.loads(done.stdout) if done.stdout.strip() else []
        return threads, "" if threads else done.stderr.strip()[:300] or "not a Python process"
    except (OSError, subprocess.TimeoutExpired, ValueError) as error:
        return [], f"{type(error).__name__}: {error}"


def _build_rank_stacks(
    rank: int, observed: dict[int, _ProcessObservation], answer: dict[str, Any]
) -> RankStacks:
    own, *children = (_build_process_stack(pid, process) for pid, process in observed.items())
    text = "\n".join(
        _format_stacks(pid, process.threads, process.problem) for pid, process in observed.items()
    )
    return RankStacks(
        rank,
        own,
        tuple(children),
        text,
        _find_pending_collective(answer, observed[own.pid]),
        answer.get("entered", {}),
    )


def _find_pending_collective(
    answer: dict[str, Any], own: _ProcessObservation
) -> CollectiveWait | None:
    found = answer.get("pending")
    if not found:
        return None
    overdue = found["started"] and is_overdue(
        answer["still_s"], found["elements"], machine_was_busy(own.before, own.after)
    )
    return CollectiveWait(found["name"], found["group"], found["number"], found["started"], overdue)


def _build_process_stack(pid: int, observed: _ProcessObservation) -> ProcessStack:
    main = next(
        (t for t in observed.threads if t["os_thread_id"] == pid),
        observed.threads[0] if observed.threads else None,
    )
    return ProcessStack(
        pid,
        read_process_state(pid),
        tuple(map(_format_frame, _frames(main))) if main is not None else (),
        _find_user_frame(main) if main is not None else None,
        was_busy(pid, observed.before, observed.after),
        _own_lock(pid, main, classify_wait(pid, pid, observed.before, observed.after)),
        next(
            (
                helper
                for t in observed.threads
                if t is not main and (helper := _busy_place(pid, t)) is not None
            ),
            None,
        ),
        waits_for_native_thread(pid, _RUNTIMES) and _may_be_in_extension(pid, main),
    )


def _own_lock(pid: int, main: dict[str, Any] | None, waits: KernelWait) -> KernelWait:
    """Check the source before we report that a user's line waits for a lock: it may have called a C
    extension, whose threads can release it.
    """
    return (
        KernelWait.SOMETHING
        if waits is KernelWait.LOCK and _may_be_in_extension(pid, main)
        else waits
    )


def _may_be_in_extension(pid: int, main: dict[str, Any] | None) -> bool:
    """Whether the innermost frame is a line of the user that takes no lock."""
    if main is None or not (frames := _frames(main)) or _is_library(frames[0]["filename"]):
        return False
    source = os.path.join(f"/proc/{pid}/cwd", frames[0]["filename"])
    return not TAKES_LOCK.search(linecache.getline(source, frames[0]["line"]))


def _busy_place(pid: int, thread: dict[str, Any]) -> str | None:
    """Return where a thread other than the main one is busy: in the user's code, or in a library
    unless it waits for work.
    """
    place = _find_user_frame(thread)
    if place is not None:
        return place
    frames = _frames(thread)
    if any(_is_keepstep(f["filename"]) for f in frames):
        return None
    return (
        _format_frame(frames[0])
        if frames and not waits_for_work(pid, thread["os_thread_id"])
        else None
    )


def _find_user_frame(thread: dict[str, Any]) -> str | None:
    """Return the innermost frame of the user's own code."""
    return next((_format_frame(f) for f in _frames(thread) if not _is_library(f["filename"])), None)


def _is_keepstep(filename: str) -> bool:
    return filename.startswith(_OURS)


def _is_library(filename: str) -> bool:
    return _is_keepstep(filename) or any(part in filename for part in _LIBRARIES)


def _frames(thread: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the frames, innermost first, without our timers and those outside of the script."""
    return [f for f in thread["frames"] if not f["filename"].endswith(_OUTER_FRAMES + _TIMERS)]


def _format_frame(frame: dict[str, Any]) -> str:
    return f"{frame['name']} ({_shorten_path(frame['filename'])}:{frame['line']})"


def _shorten_path(filename: str) -> str:
    """Return a library file's path from its package on; else only the file name."""
    for mark in ("site-packages/", "dist-packages/"):
        if mark in filename:
            return filename.split(mark, 1)[1]
    parts = filename.split(f"{os.sep}lib{os.sep}python", 1)
    if len(parts) == 2:
        return parts[1].split(os.sep, 1)[-1]
    return (
        str(Path(filename).relative_to(_ROOT))
        if _is_keepstep(filename)
        else os.path.basename(filename)
    )


def _format_stacks(pid: int, threads: ThreadDumps, problem: str) -> str:
    process_state = read_process_state(pid) or "gone"
    remark = f": no Python stack: {problem}" if problem else ""
    lines = [f"process {pid} ({process_state}){remark}"]
    for thread in sorted(threads, key=lambda t: t["os_thread_id"] != pid):
        lines.append(f"  {_name(pid, thread)}{', holds the GIL' if thread['owns_gil'] else ''}")
        lines += [f"    {_format_frame(f)}" for f in _frames(thread)]
    return "\n".join(lines)


def _name(pid: int, thread: dict[str, Any]) -> str:
    return (
        "main thread"
        if thread["os_thread_id"] == pid
        else f"thread {thread['thread_name'] or ''}".rstrip()
    )
