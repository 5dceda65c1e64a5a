"""Finds the collective operation in which a rank waits, from PyTorch's flight recorders.

On GPUs there is no other sign: a waiting rank looks busy. A thread in the rank answers, since the
main thread may be the one that waits. The agent writes a query into a pipe and reads the answer
from a file, both in shared memory. A rank that does not answer within ANSWER_S is skipped, and that
proves nothing. Agents import this module, so it must not import torch.

A recorder's dump has "counters" for each process group, such as the numbers of its last enqueued
and its last completed collective. On request, it also has an "entry" for each recent collective.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import threading
import time
import uuid
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles, read_rank_json, write_atomically

ANSWER_S = 0.5
STILL_S = 1.0  # NCCL's watchdog notices the end of a collective within 0.1 s
# Functions that dump a flight recorder. A build may lack some. The last serves gloo and others.
RECORDERS = ("_dump_nccl_trace_json", "_dump_fr_trace_json")
# In newer versions, these backends have their own recorders. There, "nccl" means the first.
OWN_RECORDERS = ("nccl2", "nccl-lazy")
THREAD = "keepstep-collectives"
Json = dict[str, Any]


@dataclass(frozen=True)
class RecordedCollective:
    name: str
    group: str
    number: int
    started: bool
    elements: int


@dataclass(frozen=True)
class CollectiveAnswer:
    """What an agent accepts from a rank."""

    asked: str
    still_s: float
    entered: dict[str, int] = field(default_factory=dict)
    pending: RecordedCollective | None = None


def answer_questions(shm: Path, rank: int) -> None:
    """Start the thread that answers the agent, unless it runs.

    It cannot answer while another thread holds the GIL.
    """
    if any(thread.name == THREAD for thread in threading.enumerate()):
        return
    question = NodeFiles(shm).collective_question(rank)
    answer = NodeFiles(shm).collective_answer(rank)
    with contextlib.suppress(OSError):  # training goes on without it
        question.unlink(missing_ok=True)
        os.mkfifo(question)
        threading.Thread(
            target=_answer_all, args=(question, answer), name=THREAD, daemon=True
        ).start()


def _answer_all(question: Path, answer: Path) -> None:
    """Answer each query from the pipe ``question`` in the file ``answer``, forever.

    Each answer repeats the query's token, and says for how long the counters have stood still. Only
    after STILL_S does it also say where the rank waits. That needs the recorders' entries, and
    reading them queries the device, which would break a running capture of a CUDA graph.
    """
    last_counters = None
    last_change_time = 0.0
    with contextlib.suppress(Exception):  # a failure here must not stop training
        while True:
            token = question.read_text()  # blocks until the agent writes
            counters = [dump["pg_status"] for dump in _dump_recorders(entries=False)]
            if counters != last_counters:
                last_counters = counters
                last_change_time = time.monotonic()
            still_s = time.monotonic() - last_change_time
            reply: Json = {"asked": token, "still_s": still_s}
            if still_s >= STILL_S:
                has_unfinished = any(
                    _has_unfinished_collective(group)
                    for groups in counters
                    for group in groups.values()
                )
                reply |= _read_entries(has_unfinished)
            write_atomically(answer, json.dumps(reply).encode())


def _dump_recorders(entries: bool) -> list[Json]:
    """Return the dump of each flight recorder. Without ``entries``, it has only the counters."""
    c10d = sys.modules["torch"]._C._distributed_c10d
    recorders = [getattr(c10d, name) for name in RECORDERS if hasattr(c10d, name)]
    dumps = [dump(includeCollectives=entries, onlyActive=False) for dump in recorders]
    # In newer versions of PyTorch, the backends in OWN_RECORDERS each have a separate recorder.
    # Older versions lack this function or its ``backend`` argument.
    with contextlib.suppress(AttributeError, TypeError):
        dumps += [
            c10d._dump_fr_trace_json(includeCollectives=entries, onlyActive=False, backend=name)
            for name in OWN_RECORDERS
        ]
    return list(map(json.loads, dumps))


def _read_entries(has_unfinished: bool) -> Json:
    """Return ``summarize_dumps`` of this rank's recorders.

    ``has_unfinished``: a collective is still running, so the dump will query the GPU.
    """
    torch = sys.modules["torch"]
    # A thread begins on GPU 0, and its query would take memory there. So move to the rank's GPU,
    # the one with the most reserved memory.
    if has_unfinished and torch.cuda.is_initialized():
        torch.cuda.set_device(max(range(torch.cuda.device_count()), key=torch.cuda.memory_reserved))
    # The rank does not wait for the collectives of background threads. Autograd's threads are not
    # among those, because they work for the main thread. Python knows them only as dummies.
    background_threads = [
        thread
        for thread in threading.enumerate()
        if thread is not threading.main_thread() and type(thread).__name__ != "_DummyThread"
    ]
    return summarize_dumps(
        _dump_recorders(entries=True), {str(thread.ident) for thread in background_threads}
    )


def _has_unfinished_collective(counters: Mapping[str, str]) -> bool:
    return counters["last_enqueued_collective"] != counters["last_completed_collective"]


def summarize_dumps(dumps: Collection[Json], background: Collection[str] = ()) -> Json:
    """Return how far the rank has come in each process group, and where it waits.

    "entered" has the number of the last collective in each group. "pending" describes the oldest
    unfinished one, or is None. Sends and receives do not count, because pipelines start them ahead
    of time. Nor does the rank wait for the threads whose ids are in ``background``.
    """
    entered: dict[str, int] = {}
    unfinished: dict[str, dict[int, Json]] = {}  # by group and number
    for dump in dumps:
        for entry in dump.get("entries", ()):
            if entry["is_p2p"]:
                continue
            # The name looks like "nccl:all_reduce".
            backend, _, _ = entry["profiling_name"].partition(":")
            group = f"{backend} group {entry['process_group'][0]}"
            number = entry["collective_seq_id"]
            entered[group] = number
            # PyTorch "retires" an entry once it no longer watches that collective.
            is_finished = (
                entry["retired"]
                or entry["state"] == "completed"
                or not _has_unfinished_collective(dump["pg_status"][str(entry["pg_id"])])
            )
            if is_finished:
                # Then the group's earlier collectives have finished too. We cannot rely on their
                # own entries, because the parts of a coalesced collective never retire.
                unfinished.pop(group, None)
            elif entry.get("thread_id") not in background:
                unfinished.setdefault(group, {})[number] = entry | {"group": group}
    pending = [entry for entries in unfinished.values() for entry in entries.values()]
    oldest = min(pending, key=lambda entry: entry["time_created_ns"], default=None)
    return {"entered": entered, "pending": _describe_entry(oldest) if oldest else None}


def _describe_entry(entry: Json) -> Json:
    """Return the fields of a ``RecordedCollective`` for an entry of the flight recorder."""
    return {
        "name": entry["profiling_name"].rpartition(":")[2],
        "group": entry["group"],
        "number": entry["collective_seq_id"],
        "started": entry["state"] == "started",
        # The size of the collective: the elements of all its inputs or all its outputs, whichever
        # are more.
        "elements": max(
            sum(map(math.prod, entry[side])) for side in ("input_sizes", "output_sizes")
        ),
    }


def ask_ranks(shm: Path, ranks: Collection[int]) -> dict[int, Json]:
    """Ask this node's ranks where they wait. Return a ``CollectiveAnswer`` as a dict, by rank.

    Ranks that do not answer are left out. ``still_s`` says for how long at least no collective has
    begun or ended there. From STILL_S on, the answer also has the result of ``summarize_dumps``.
    A rank compares its counters only when it is asked, so it takes two calls to see a standstill.
    """
    token = uuid.uuid4().hex
    listening_ranks = {
        rank for rank in ranks if _ask(NodeFiles(shm).collective_question(rank), token)
    }
    answers: dict[int, Json] = {}
    deadline = time.monotonic() + ANSWER_S
    while len(answers) < len(listening_ranks) and time.monotonic() < deadline:
        time.sleep(0.01)
        for rank in listening_ranks - answers.keys():
            # The file may not exist yet, or be invalid.
            with contextlib.suppress(OSError, ValueError):
                answer = asdict(
                    read_rank_json(NodeFiles(shm).collective_answer(rank), CollectiveAnswer)
                )
                if answer["asked"] == token:  # else it answers an earlier query
                    answers[rank] = answer
    return answers


def _ask(question: Path, token: str) -> bool:
    """Send a query. Return False if the rank has no thread that listens."""
    with contextlib.suppress(OSError):
        pipe = os.open(question, os.O_WRONLY | os.O_NONBLOCK)
        with os.fdopen(pipe, "w") as file:
            file.write(token)
            return True
    return False
