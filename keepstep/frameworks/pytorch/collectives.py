"""Finds the collective operation in which a rank waits, from PyTorch's flight recorder.

On GPUs there is no other sign: a waiting rank looks busy. A thread in the rank answers, since the main thread may be the one that waits.
The agent writes a query into a pipe and reads the answer from a file, both in shared memory. A rank that does not answer within ANSWER_S is
skipped, and that proves nothing.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import threading
import time
import uuid
from collections.abc import Collection
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles, write_whole

ANSWER_S = 0.5
BUFFER = "TORCH_FR_BUFFER_SIZE"  # number of collectives that the recorder keeps; 0 disables it
BUFFER_SIZE = "2000"


def answer_questions(shm: Path, rank: int) -> None:
    """Start the thread that answers the agent. Call it once per rank. It cannot answer while another thread holds the GIL."""
    question, answer = NodeFiles(shm).collective_question(rank), NodeFiles(shm).collective_answer(rank)
    question.unlink(missing_ok=True)
    os.mkfifo(question)
    threading.Thread(target=_answer_all, args=(question, answer), name="keepstep-collectives", daemon=True).start()


def _answer_all(question: Path, answer: Path) -> None:
    with contextlib.suppress(Exception):  # a failure here must not stop training
        while True:
            asked = question.read_text()  # blocks until the agent writes
            write_whole(answer, json.dumps([asked, _pending()]).encode())


def _pending() -> str | None:
    """Return the oldest collective in which this rank waits, or None."""
    c10d: Any = importlib.import_module("torch._C._distributed_c10d")
    recorded = json.loads(c10d._dump_fr_trace_json(includeCollectives=True, onlyActive=True))
    for entry in recorded.get("entries", []):
        if waits_in(entry):
            name = entry["profiling_name"].partition(":")[2] or entry["profiling_name"]
            return f"{name} {entry['collective_seq_id']} of {entry['process_group'][-1]}"
    return None


def waits_in(entry: dict[str, Any]) -> bool:
    """Whether the rank waits in this collective. gloo starts a collective at once. A GPU may compute for minutes before it reaches one, so
    only "started" counts there. Sends and receives do not count, because pipelines start them ahead of time."""
    begun = entry["state"] == "started" or (entry["state"] == "scheduled" and entry["profiling_name"].startswith("gloo:"))
    return begun and not entry["retired"] and not entry["is_p2p"]


def find_waiting_ranks(shm: Path, ranks: Collection[int]) -> dict[int, str]:
    """Return the collective in which each rank waits. Ranks that wait in none, or do not answer, are missing."""
    token = uuid.uuid4().hex
    asked = {rank for rank in ranks if _ask(NodeFiles(shm).collective_question(rank), token)}
    found: dict[int, str] = {}
    deadline = time.monotonic() + ANSWER_S
    while asked and time.monotonic() < deadline:
        for rank in list(asked):
            with contextlib.suppress(OSError, ValueError):
                answered, pending = json.loads(NodeFiles(shm).collective_answer(rank).read_text())
                if answered == token:
                    asked.discard(rank)
                    found |= {rank: str(pending)} if pending is not None else {}
        time.sleep(0.01)
    return found


def _ask(question: Path, token: str) -> bool:
    """Send a query. Return False if the rank has no thread that listens."""
    with contextlib.suppress(OSError):
        pipe = os.open(question, os.O_WRONLY | os.O_NONBLOCK)
        with os.fdopen(pipe, "w") as file:
            file.write(token)
            return True
    return False
