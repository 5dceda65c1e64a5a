"""Finds out whether this node can use the job's folder, by trying it.

``workers.policy.recovery.storage_wait`` decides what follows. Probes run at starts, stops and
failures, never while all ranks train. One that fails repeats itself until it passes.

A restart probes only by reading, because a write with fsync would slow down each recovery.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable

from workers.contract.agent_messages import StorageStatus
from workers.contract.group_spec import GroupSpec
from workers.policy.checkpoints.schedule import storage_backoff_s
from workers.storage.folders import StorageFull, Untrusted, local_path, open_folder
from workers.storage.owner import NotMounted, has_owner
from workers.system.background import BoundedExecutor
from workers.system.disks import describe_full_disks

ANSWER_S = 20.0
MAX_HANGING = 8  # tries of one probe that still wait for storage
PROBE_BYTES = 8192  # too many for an inode to hold


class StorageProbe:
    """Tries one use of storage until it works.

    ``problem``: why the newest try of ``test`` has failed.
    ``is_awaited``: the verdict on a rank depends on the running try.
    """

    def __init__(self, test: Callable[[], None], changed: Callable[[], None]) -> None:
        self._test = test
        self._notify_change = changed
        self._calls = BoundedExecutor(MAX_HANGING)
        self._task: asyncio.Task[None] | None = None
        self._answered = asyncio.Event()
        self.problem: str | None = None
        self.is_awaited = False

    def start(self, *, for_verdict: bool = False) -> asyncio.Task[None]:
        """Start to probe unless that is under way. Return the task, which ends when a try passes.

        ``for_verdict``: the coordinator must wait for the outcome before it blames a rank.
        """
        # In a known outage, the coordinator already has its answer.
        if for_verdict and self.problem is None:
            self.is_awaited = True
        if self._task is None or self._task.done():
            self._answered.clear()
            self._task = asyncio.create_task(self._repeat_until_passed())
        return self._task

    async def passes(self) -> bool:
        """Probe the storage, and return whether it works. In an outage, return the last result."""
        self.start()
        await self._answered.wait()
        return self.problem is None

    async def wait_until_passed(self) -> None:
        await asyncio.shield(self.start())

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._answered.set()

    async def _repeat_until_passed(self) -> None:
        begun = time.monotonic()
        while True:
            problem = await self._try_once()
            # If the coordinator waits for this try, tell it even if the result is the same.
            if self.is_awaited or problem != self.problem:
                self.problem = problem
                self.is_awaited = False
                self._notify_change()
            self._answered.set()
            if problem is None:
                return
            # The pauses grow with the length of the outage.
            await asyncio.sleep(storage_backoff_s(time.monotonic() - begun))

    async def _try_once(self) -> str | None:
        """Run the test, and return why it failed. Return None if the storage works."""
        try:
            await self._calls.make(self._test, limit_s=ANSWER_S)
        except TimeoutError:
            return f"it did not respond within {ANSWER_S:.0f} s"
        except (Untrusted, IsADirectoryError):
            # The job has left a link, a pipe or a folder where we expect a plain file. The storage
            # itself has answered, so this is no outage.
            return None
        except Exception as error:  # storage libraries raise many types
            return getattr(error, "strerror", None) or str(error) or type(error).__name__
        return None


class StorageMonitor:
    """Probes whether this node can read and write the job's folder.

    ``expects_owner``: the job has claimed its folder, so one without an owner record is not the
    real one.
    """

    def __init__(self, spec: GroupSpec, index: int, changed: Callable[[], None]) -> None:
        self._url = spec.storage_url
        self._test_file_name = f".probe-{index}"
        self.expects_owner = spec.owns_folder
        self.is_local = local_path(spec.storage_url) is not None  # then ranks run inside it
        self.reading = StorageProbe(self.require_mounted, changed)
        self.writing = StorageProbe(self._write_test_file, changed)

    @property
    def status(self) -> StorageStatus:
        return StorageStatus(
            self.reading.problem,
            self.writing.problem,
            self.reading.is_awaited or self.writing.is_awaited,
        )

    def require_mounted(self) -> None:
        """Raise NotMounted or the errors of storage. It blocks, so call it in a thread."""
        if has_owner(self._url):
            self.expects_owner = True
        elif self.expects_owner:
            raise NotMounted(self._url)

    def _write_test_file(self) -> None:
        """Raise an error unless this node can write to the job's folder."""
        self.require_mounted()
        path = local_path(self._url)
        usage = describe_full_disks([str(path)]) if path is not None else None
        if usage:
            raise StorageFull(f"the disk is full: {usage}")
        # Try a real write only once the job has claimed its folder. Until then, it may not exist.
        if self.expects_owner:
            folder = open_folder(self._url)
            folder.write(self._test_file_name, [os.urandom(PROBE_BYTES)], make_folder=False)
            folder.remove(self._test_file_name)

    def close(self) -> None:
        self.reading.close()
        self.writing.close()
