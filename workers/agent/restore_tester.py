"""The agent's half of the restore test: copy a checkpoint into shared memory as for a restart, then let the launcher read it.

The copy proves that storage returns the data and that it fits. It happens here because the job's interpreter may lack storage libraries.
A test gives way to a restart at once, and leaves only its result in shared memory.
"""

from __future__ import annotations

import asyncio
import math
import shutil
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.protocol.messages import CheckRestore, Order, RestoreChecked, decode
from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.room import free_bytes
from workers.checkpoint.catalog import files_of, problem_of, stage, unstage
from workers.contract.agent_messages import CheckpointProblem, RestoreTestResult, Unfit
from workers.system.background import in_thread

TIMEOUT_S = 300  # for both halves
MIN_FREE_FACTOR = 2  # times the checkpoint's size must be free, so that the test takes no room from snapshots


class RestoreTester:
    """``send`` sends an order to the launcher and raises ConnectionError if it is gone."""

    def __init__(self, shm: Path, send: Callable[[Order], None]) -> None:
        self._shm, self._files, self._send = shm, NodeFiles(shm), send
        self._over: asyncio.Future[None] | None = None  # of the running test

    async def run(self, url: str, step: int, ranks: Sequence[int], world_size: int) -> RestoreTestResult | None:
        """Test a checkpoint for this node's ``ranks``. Returns None if another test is running, or if this one was ended or timed out."""
        if self._over is not None:
            return None
        begun, name, abandoned = time.monotonic(), self._files.staged_for_test(uuid.uuid4().hex).name, threading.Event()
        over = self._over = asyncio.get_running_loop().create_future()
        staging = asyncio.create_task(in_thread(self._stage, url, name, ranks, world_size, abandoned))
        try:
            await asyncio.wait((staging, over), timeout=TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            if over.done() or not staging.done():
                return None
            if (problem := staging.result()) is None:
                self._files.restore_result().unlink(missing_ok=True)
                left_s = max(1, math.ceil(begun + TIMEOUT_S - time.monotonic()))
                self._send(CheckRestore(name, step, list(ranks), world_size, left_s))
                await over
            result = self._read_result() if problem is None else _result_of(problem)
            return result and replace(result, seconds=time.monotonic() - begun)
        finally:
            self._over = None
            abandoned.set()
            staging.cancel()
            for left in (self._shm / name, *self._shm.glob(f".{name}.*")):
                shutil.rmtree(left, ignore_errors=True)

    def end(self) -> None:
        """End the running test, because the launcher's child has exited or the ranks are stopping."""
        if self._over is not None and not self._over.done():
            self._over.set_result(None)

    def _stage(self, url: str, name: str, ranks: Sequence[int], world_size: int, abandoned: threading.Event) -> CheckpointProblem | None:
        try:
            needed, free = MIN_FREE_FACTOR * sum(file.bytes for file in files_of(url)), free_bytes(self._shm)
        except Exception as error:  # storage libraries raise many types
            return problem_of(error)
        if needed > free:
            return CheckpointProblem(Unfit.NO_ROOM, f"the restore test needs {needed} free bytes in {self._shm}, but only {free} are free")
        problem = stage(url, self._shm, name, ranks, world_size, abandoned)
        if abandoned.is_set():  # ``run`` may have cleaned up already
            unstage(self._shm, name)
        return problem

    def _read_result(self) -> RestoreTestResult | None:
        try:
            checked = decode(self._files.restore_result().read_bytes(), RestoreChecked)
        except (OSError, ValueError):  # the child was killed
            return None
        return RestoreTestResult(0.0, checked.problem, damaged=checked.damaged, compared=checked.compared)


def _result_of(problem: CheckpointProblem) -> RestoreTestResult:
    if problem.why is Unfit.NO_ROOM:
        return RestoreTestResult(0.0, skipped=problem.text)
    return RestoreTestResult(0.0, problem.text, damaged=problem.why is Unfit.DAMAGED)
