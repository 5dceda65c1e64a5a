"""Runs the restore test on this node's share of a checkpoint.

The test reads the share back from storage while the ranks train, to show that a restart could use
it. A test gives way to a restart at once.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from workers.checkpoint.catalog import classify_read_error
from workers.checkpoint.restore_check import try_restoring_share
from workers.contract.agent_messages import RestoreRejection, RestoreTestResult
from workers.system.background import run_in_thread

TIMEOUT_S = 300


class RestoreTester:
    """Runs one restore test at a time."""

    def __init__(self, shm: Path) -> None:
        self._shm = shm
        self._end_request: asyncio.Future[None] | None = None  # only while a test runs

    async def run(
        self, url: str, step: int, ranks: Sequence[int], world_size: int
    ) -> RestoreTestResult | None:
        """Test a checkpoint for this node's ``ranks``.

        Returns None if another test is running, or if this one was ended or timed out.
        """
        if self._end_request is not None:
            return None
        started_at = time.monotonic()
        abandoned = threading.Event()
        end_request = asyncio.get_running_loop().create_future()
        self._end_request = end_request
        reading = asyncio.create_task(
            run_in_thread(try_restoring_share, url, self._shm, step, ranks, world_size, abandoned)
        )
        try:
            await asyncio.wait(
                (reading, end_request), timeout=TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED
            )
            if end_request.done() or not reading.done():
                return None
            return RestoreTestResult(time.monotonic() - started_at, compared=reading.result())
        except Exception as error:  # storage libraries raise many types
            problem = classify_read_error(error)
            return RestoreTestResult(
                time.monotonic() - started_at,
                problem.text,
                damaged=problem.why is RestoreRejection.DAMAGED,
            )
        finally:
            self._end_request = None
            abandoned.set()  # we cannot cancel the thread, so this asks it to stop
            reading.cancel()

    def end(self) -> None:
        """End the running test, because the ranks are stopping."""
        if self._end_request is not None and not self._end_request.done():
            self._end_request.set_result(None)
