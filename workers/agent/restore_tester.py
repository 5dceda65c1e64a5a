"""The agent's half of the restore test: read this node's share of a checkpoint, then let the launcher rebuild its trees.

The reading happens here because the job's interpreter may lack storage libraries. A test gives way to a restart at once, and leaves only
its result in shared memory.
"""

from __future__ import annotations

import asyncio
import json
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from keepstep.protocol.messages import CheckRestore, Order, RestoreChecked, decode_untrusted
from keepstep.protocol.node_files import NodeFiles, read_rank_file
from workers.checkpoint.catalog import problem_of
from workers.checkpoint.trial import Tried, try_share
from workers.contract.agent_messages import CheckpointProblem, RestoreTestResult, Unfit
from workers.system.background import in_thread

TIMEOUT_S = 300  # for both halves


class RestoreTester:
    """``send`` sends an order to the launcher and raises ConnectionError if it is gone."""

    def __init__(self, shm: Path, send: Callable[[Order], None]) -> None:
        self._shm, self._files, self._send = shm, NodeFiles(shm), send
        self._over: asyncio.Future[None] | None = None  # of the running test

    async def run(self, url: str, step: int, ranks: Sequence[int], world_size: int) -> RestoreTestResult | None:
        """Test a checkpoint for this node's ``ranks``. Returns None if another test is running, or if this one was ended or timed out."""
        if self._over is not None:
            return None
        begun, abandoned = time.monotonic(), threading.Event()
        over = self._over = asyncio.get_running_loop().create_future()
        reading = asyncio.create_task(in_thread(try_share, url, self._shm, step, ranks, world_size, abandoned))
        try:
            await asyncio.wait((reading, over), timeout=TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            if over.done() or not reading.done():
                return None
            result = await self._finish(reading, over, max(1, math.ceil(begun + TIMEOUT_S - time.monotonic())))
            return result and replace(result, seconds=time.monotonic() - begun)
        finally:
            self._over = None
            abandoned.set()
            reading.cancel()
            self._files.restore_trees().unlink(missing_ok=True)

    def end(self) -> None:
        """End the running test, because the launcher's child has exited or the ranks are stopping."""
        if self._over is not None and not self._over.done():
            self._over.set_result(None)

    async def _finish(self, reading: asyncio.Task[Tried], over: asyncio.Future[None], limit_s: int) -> RestoreTestResult | None:
        try:
            tried = reading.result()
            self._files.restore_trees().write_text(json.dumps(tried.trees))
        except Exception as error:  # storage libraries raise many types
            return _result_of(problem_of(error))
        self._files.restore_result().unlink(missing_ok=True)
        self._send(CheckRestore(limit_s))
        await over
        try:
            checked = decode_untrusted(read_rank_file(self._files.restore_result()), RestoreChecked)
        except (OSError, ValueError):  # the child was killed
            return None
        return RestoreTestResult(0.0, checked.problem, damaged=checked.problem is not None, compared=tried.compared)


def _result_of(problem: CheckpointProblem) -> RestoreTestResult:
    if problem.why is Unfit.NO_ROOM:
        return RestoreTestResult(0.0, skipped=problem.text)
    return RestoreTestResult(0.0, problem.text, damaged=problem.why is Unfit.DAMAGED)
