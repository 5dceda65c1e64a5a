"""Take Python stacks of a rank and its descendants with py-spy, and observe what these processes do
meanwhile.

py-spy only reads memory, so it works on processes that are stopped, hold the GIL or hang in C. The
answer always comes within a few seconds. If a stack is missing, its text gives the reason.

A rank's ``answer`` comes from PyTorch's flight recorder, and says which collective it waits in.
"""

import asyncio
import contextlib
import json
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

from keepstep.frameworks.pytorch.flight_recorder import ANSWER_S, ask_ranks
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.protocol.node_files import read_job_text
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
from workers.policy.diagnosis.hang_proof import is_overdue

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
    "keepstep/launcher/launcher.py",
    "keepstep/launcher/rank_process.py",
    "keepstep/launcher/command/program.py",
    "<frozen runpy>",
)
# These wrap calls of the script, in any of its threads.
_TIMERS = ("keepstep/common/stopwatch.py", "keepstep/frameworks/pytorch/timing.py")
ThreadDumps = list[dict[str, Any]]
NOT_TAKEN: tuple[ThreadDumps, str] = (
    [],
    f"KeepStep takes stacks of the first {MAX_CHILDREN} child processes of a rank only",
)
# Matched against a line of source code.
TAKES_LOCK = re.compile(r"\.acquire\(|^\s*(async )?with [\w.\[\]'\"]+( as \w+)?:")
_RUNTIMES = [row.runtime for row in FRAMEWORKS.values() if row.runtime]
_ROOT = Path(__file__).parents[2]
_KEEPSTEP_FOLDERS = tuple(f"{_ROOT / package}{os.sep}" for package in ("keepstep", "workers"))
_LIBRARIES = ("site-packages", "dist-packages", f"{os.sep}lib{os.sep}python", "<frozen")


@dataclass
class StackCollector:
    """The newest stacks. ``asked_at`` identifies the request that ``stacks`` answers."""

    asked_at: float | None = None
    stacks: tuple[RankStacks, ...] = ()
    _newest_request_at: float | None = None

    async def gather(
        self, asked_at: float, pids: dict[int, int], shm: Path, retry_s: float
    ) -> None:
        """Take the stacks of the ranks in ``pids``, once for each request ``asked_at``.

        If that fails or takes too long, the request is answered with no stacks.
        """
        if self._newest_request_at == asked_at:
            return
        self._newest_request_at = asked_at
        taken: tuple[RankStacks, ...] = ()
        # The limit covers the dumps, the time that we watch, and two queries of the flight
        # recorders.
        with contextlib.suppress(Exception):
            taken = await asyncio.wait_for(
                asyncio.to_thread(take_stacks, pids, shm, retry_s),
                STACKS_S + WATCH_S + 2 * ANSWER_S,
            )
        self.asked_at = asked_at
        self.stacks = taken


def take_stacks(
    pids: dict[int, int], shm: Path | None = None, retry_s: float = 0.0
) -> tuple[RankStacks, ...]:
    """Return the stacks of all ranks and their descendants, and what these do during WATCH_S.

    ``pids``: rank -> process. ``shm``: where ranks answer which collective they wait in.
    ``retry_s``: for how long that may stall and still end.
    """
    if shm is not None:  # ask before and after, to see whether a collective moves
        ask_ranks(shm, pids)
    started_at = time.monotonic()
    trees = {rank: [pid, *list_descendants(pid)] for rank, pid in pids.items()}
    all_pids = [pid for tree in trees.values() for pid in tree]
    # Two readings of the kernel's counters, WATCH_S apart, show whether each process works.
    counters_before = {pid: read_counters(pid, started_at) for pid in all_pids}
    pids_to_dump = [pid for tree in trees.values() for pid in tree[: 1 + MAX_CHILDREN]]
    with ThreadPoolExecutor(max(1, min(PARALLEL_DUMPS, len(pids_to_dump)))) as pool:
        results = pool.map(lambda pid: _dump_threads(pid, started_at + STACKS_S), pids_to_dump)
        dumps = dict(zip(pids_to_dump, results, strict=True))
    time.sleep(max(0.0, started_at + WATCH_S - time.monotonic()))
    counters_after = {pid: read_counters(pid, time.monotonic()) for pid in all_pids}
    observed = {}
    for pid in all_pids:
        threads, problem = dumps.get(pid, NOT_TAKEN)
        observed[pid] = _ProcessObservation(
            threads, problem, counters_before[pid], counters_after[pid]
        )
    answers = ask_ranks(shm, pids) if shm is not None else {}
    return tuple(
        _build_rank_stacks(
            rank, {pid: observed[pid] for pid in tree}, answers.get(rank, {}), retry_s
        )
        for rank, tree in trees.items()
    )


def describe_ranks(pids: dict[int, int]) -> dict[int, str]:
    """Return the stacks of each rank as text for a person. ``pids``: rank -> process.

    The texts have no process ids, so that ranks at the same place get the same text. Unlike
    ``take_stacks``, this does not query the ranks' flight recorders. So it cannot disturb a check
    for hangs, which watches the ranks' activity and waits for its own answers.
    """
    children = {rank: list_descendants(pid)[:MAX_CHILDREN] for rank, pid in pids.items()}
    # The ranks come first, in case the time runs out.
    all_pids = [*pids.values(), *(pid for child_pids in children.values() for pid in child_pids)]
    deadline = time.monotonic() + DESCRIBE_S
    with ThreadPoolExecutor(DESCRIBE_DUMPS) as pool:
        results = pool.map(lambda pid: _describe_process(pid, deadline), all_pids)
        text_by_pid = dict(zip(all_pids, results, strict=True))
    text_by_rank = {}
    for rank, pid in pids.items():
        parts = [text_by_pid[pid]]
        # Children with the same stacks appear only once.
        child_counts = Counter(text_by_pid[child] for child in children[rank])
        for text, count in sorted(child_counts.items()):
            noun = "child processes" if count > 1 else "child process"
            parts.append(f"  {count} {noun}\n{indent(text, '  ')}")
        text_by_rank[rank] = "\n".join(parts)
    return text_by_rank


def _describe_process(pid: int, deadline: float) -> str:
    """Return the stacks of a process without KeepStep's own threads, or why there are none.

    ``deadline`` is a monotonic time.
    """
    # Reading a stack fails if it changes meanwhile. If all tries fail, name the program.
    for _ in range(DESCRIBE_TRIES):
        threads, problem = _dump_threads(pid, deadline)
        if threads:
            break
    else:
        with contextlib.suppress(OSError):
            program = Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
            problem = f"{program}: {problem}"
    lines = ["  stopped by a signal"] if read_process_state(pid) == "T" else []
    main_first = sorted(threads, key=lambda t: (t["os_thread_id"] != pid, t["thread_name"] or ""))
    for thread in main_first:
        if not (thread["thread_name"] or "").startswith("keepstep"):
            lines.append(f"  {_name_thread(pid, thread)}")
            lines += [f"    {_format_frame(frame)}" for frame in _list_frames(thread)]
    if not threads:
        lines.append(f"  no Python stack: {problem.splitlines()[0]}")
    return "\n".join(lines)


@dataclass(frozen=True)
class _ProcessObservation:
    """Observations of one process. ``problem``: why there are no Python threads."""

    threads: ThreadDumps
    problem: str
    before: ProcessCounters | None
    after: ProcessCounters | None


def _dump_threads(pid: int, deadline: float) -> tuple[ThreadDumps, str]:
    """Run py-spy on a process, and return (its Python threads, "") or ([], why there are none).

    ``deadline`` is a monotonic time. py-spy's JSON covers only one process, so each gets its own
    call.
    """
    py_spy = Path(sys.executable).with_name("py-spy")
    command = [
        str(py_spy),
        "dump",
        "--nonblocking",
        "--json",
        "--full-filenames",
        "--pid",
        str(pid),
    ]
    try:
        timeout_s = max(0.0, deadline - time.monotonic())
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            stdin=subprocess.DEVNULL,
        )
        threads: ThreadDumps = json.loads(result.stdout) if result.stdout.strip() else []
        if threads:
            return threads, ""
        return threads, result.stderr.strip()[:300] or "not a Python process"
    except (OSError, subprocess.TimeoutExpired, ValueError) as error:
        return [], f"{type(error).__name__}: {error}"


def _build_rank_stacks(
    rank: int, observed: dict[int, _ProcessObservation], answer: dict[str, Any], retry_s: float
) -> RankStacks:
    """Combine the observations of a rank's processes with the answer of its flight recorder.

    ``observed`` is by process id, and begins with the rank's own process.
    """
    own, *children = (_build_process_stack(pid, process) for pid, process in observed.items())
    text = "\n".join(
        _format_stacks(pid, process.threads, process.problem) for pid, process in observed.items()
    )
    return RankStacks(
        rank,
        own,
        tuple(children),
        text,
        _find_pending_collective(answer, observed[own.pid], retry_s),
        answer.get("entered", {}),
    )


def _find_pending_collective(
    answer: dict[str, Any], process: _ProcessObservation, retry_s: float
) -> CollectiveWait | None:
    """Return the collective that a rank waits in, from its flight recorder's ``answer``."""
    pending = answer.get("pending")
    if not pending:
        return None
    # ``still_s`` says for how long no collective has begun or ended. Once the GPU has started the
    # pending one, we take that as its running time. It may take longer if the node moves data.
    overdue = pending["started"] and is_overdue(
        running_s=answer["still_s"],
        elements=pending["elements"],
        traffic=machine_was_busy(process.before, process.after),
        retry_s=retry_s,
    )
    return CollectiveWait(
        pending["name"], pending["group"], pending["number"], pending["started"], overdue
    )


def _build_process_stack(pid: int, observed: _ProcessObservation) -> ProcessStack:
    """Summarize where a process is, whether it works, and what its main thread waits for."""
    main = _find_main_thread(pid, observed.threads)
    return ProcessStack(
        pid,
        os_state=read_process_state(pid),
        frames=tuple(map(_format_frame, _list_frames(main))) if main is not None else (),
        place=_find_user_frame(main) if main is not None else None,
        is_active=was_busy(pid, observed.before, observed.after),
        # The main thread's id equals ``pid``. A lock inside a C extension does not count as a lock
        # here, because the extension's threads may release it.
        waits_for=_discount_native_lock(
            pid, main, classify_wait(pid, pid, observed.before, observed.after)
        ),
        busy_thread_place=_find_busy_helper(pid, observed.threads, main),
        # A function that the framework has compiled can run collectives without a Python frame. We
        # then see only a line of the user that waits for a native thread.
        in_compiled_call=waits_for_native_thread(pid, _RUNTIMES)
        and _may_be_in_extension(pid, main),
    )


def _find_main_thread(pid: int, threads: ThreadDumps) -> dict[str, Any] | None:
    """Return the thread with the id of its process, or else the first. None if there is none."""
    for thread in threads:
        if thread["os_thread_id"] == pid:
            return thread
    return threads[0] if threads else None


def _find_busy_helper(pid: int, threads: ThreadDumps, main: dict[str, Any] | None) -> str | None:
    """Return where the first busy thread other than ``main`` is, or None if all are idle."""
    for thread in threads:
        place = None if thread is main else _find_busy_place(pid, thread)
        if place is not None:
            return place
    return None


def _discount_native_lock(pid: int, main: dict[str, Any] | None, wait: KernelWait) -> KernelWait:
    """Return the main thread's ``wait``, but not as LOCK if the lock may be in a C extension.

    The threads of an extension can release such a lock, so it proves no hang.
    """
    if wait is KernelWait.LOCK and _may_be_in_extension(pid, main):
        return KernelWait.SOMETHING
    return wait


def _may_be_in_extension(pid: int, main: dict[str, Any] | None) -> bool:
    """Return whether the main thread may be inside a C extension that the user's code has called.

    Then its innermost Python frame is a line of the user that does not take a lock itself.
    """
    frames = _list_frames(main) if main is not None else []
    if not frames:
        return False
    innermost = frames[0]
    if _is_library(innermost["filename"]):
        return False
    # A relative file name starts at the working directory of that process, not at ours.
    source_path = os.path.join(f"/proc/{pid}/cwd", innermost["filename"])
    try:
        line = read_job_text(os.path.realpath(source_path)).split("\n")[innermost["line"] - 1]
    except OSError, IndexError, ValueError:
        return True
    return not TAKES_LOCK.search(line)


def _find_busy_place(pid: int, thread: dict[str, Any]) -> str | None:
    """Return where a background thread is busy, or None if it is idle or belongs to KeepStep.

    In the user's code, it always counts as busy. In a library, it does unless it waits for work.
    """
    place = _find_user_frame(thread)
    if place is not None:
        return place
    frames = _list_frames(thread)
    if any(_is_keepstep(f["filename"]) for f in frames):
        return None
    if not frames or waits_for_work(pid, thread["os_thread_id"]):
        return None
    return _format_frame(frames[0])


def _find_user_frame(thread: dict[str, Any]) -> str | None:
    """Return the innermost frame of the user's own code."""
    return next(
        (_format_frame(f) for f in _list_frames(thread) if not _is_library(f["filename"])), None
    )


def _is_keepstep(filename: str) -> bool:
    return filename.startswith(_KEEPSTEP_FOLDERS)


def _is_library(filename: str) -> bool:
    return _is_keepstep(filename) or any(part in filename for part in _LIBRARIES)


def _list_frames(thread: dict[str, Any]) -> list[dict[str, Any]]:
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
    if len(parts) == 2:  # the standard library: "3.11/json/decoder.py" is left, so drop the version
        return parts[1].split(os.sep, 1)[-1]
    if _is_keepstep(filename):
        return str(Path(filename).relative_to(_ROOT))
    return os.path.basename(filename)


def _format_stacks(pid: int, threads: ThreadDumps, problem: str) -> str:
    """Return the text of an incident for one process: its state and stacks, main thread first."""
    process_state = read_process_state(pid) or "gone"
    remark = f": no Python stack: {problem}" if problem else ""
    lines = [f"process {pid} ({process_state}){remark}"]
    for thread in sorted(threads, key=lambda t: t["os_thread_id"] != pid):
        lines.append(
            f"  {_name_thread(pid, thread)}{', holds the GIL' if thread['owns_gil'] else ''}"
        )
        lines += [f"    {_format_frame(f)}" for f in _list_frames(thread)]
    return "\n".join(lines)


def _name_thread(pid: int, thread: dict[str, Any]) -> str:
    if thread["os_thread_id"] == pid:
        return "main thread"
    return f"thread {thread['thread_name'] or ''}".rstrip()
