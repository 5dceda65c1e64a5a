"""What all parts of an agent share: the node's place, its notes, and whether its storage works.

Storage is probed at starts, stops and failures, never while all ranks train. A probe that fails
repeats itself until it passes. A restart probes only by reading, because a write with fsync would
slow down each recovery. ``workers.policy.recovery.readiness`` decides what follows.
"""

import asyncio
import os
import shutil
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from keepstep.common.formatting import format_bytes
from keepstep.common.secrets import SecretMask
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.reasons import EventReason
from workers.contract.agent_messages import StorageStatus
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace
from workers.policy.checkpoint_schedule import storage_backoff_s
from workers.storage.folders import StorageFull, Untrusted, local_path, open_folder
from workers.storage.records import NotMounted, has_owner
from workers.system.background import BoundedExecutor
from workers.system.caller import Caller
from workers.system.disks import describe_full_disks

NOTED_LAUNCHES = 10  # each status repeats the notes of this many launches

RankNote = tuple[int, EventReason, str]  # rank, reason, text


class NodeContext:
    """A node's place in its group, its folders, and its ways to report to the coordinator."""

    def __init__(
        self,
        spec: GroupSpec,
        index: int,
        mark: str,
        shm: Path,
        tmp: Path,
        home: Path,
        notify_change: Callable[[], None],
        caller: Caller | None = None,
    ) -> None:
        self.spec = spec  # with the nodes that are active now
        self.index = index
        self.mark = mark  # identifies this node of this attempt, as in the names of its folders
        self.shm = shm  # its folder in shared memory
        self.shm_files = NodeFiles(shm)
        self.tmp = tmp
        self.home = home  # the job's own folder, as this node sees it
        self.caller = caller  # only for a job that runs in place
        self.user_folder = Path(caller.folder) if caller else None  # we never change its files
        self.notify_change = notify_change  # call it when the coordinator must learn news at once
        self.storage = StorageMonitor(spec, index, notify_change)
        self.mask = SecretMask(())  # hides the job's secrets in texts; it knows none yet
        self.notes = NodeNotes()
        self.is_closed = False

    @property
    def training_ranks(self) -> tuple[int, ...]:
        """The training ranks that this node has now."""
        return self.spec.ranks_on(self.index)

    @property
    def all_ranks(self) -> tuple[int, ...]:
        """The training and the serving ranks of this node."""
        return self.spec.processes_on(self.index)

    def adopt_active_nodes(self, nodes: tuple[NodePlace, ...]) -> None:
        self.spec = replace(self.spec, nodes=nodes)

    def close(self) -> None:
        """Tell all parts to start nothing any more."""
        self.is_closed = True


class NodeNotes:
    """Collects the notes that the coordinator turns into events. Any thread may add one."""

    def __init__(self) -> None:
        self._notes: list[RankNote] = []
        # How many notes there were at each of the last launches.
        self._counts_at_launch = deque([0], maxlen=NOTED_LAUNCHES)

    def __iter__(self) -> Iterator[RankNote]:
        return iter(self._notes)

    def add(self, rank: int, reason: EventReason, text: str) -> None:
        self._notes.append((rank, reason, text))

    def add_once(self, rank: int, reason: EventReason, text: str) -> bool:
        """Add a note unless it is already there. Return whether it is new."""
        if (rank, reason, text) in self._notes:
            return False
        self.add(rank, reason, text)
        return True

    def mark_launch(self) -> None:
        self._counts_at_launch.append(len(self._notes))

    def list_recent(self) -> tuple[tuple[RankNote, ...], int]:
        """Return the notes for the agent's status, and the number of older notes that are omitted.

        A status repeats the notes of the last NOTED_LAUNCHES launches. Older notes about degraded
        snapshots stay too, without duplicates, because the coordinator checks whether that ever
        happened.
        """
        # This many notes existed before the oldest of those launches.
        older_count = self._counts_at_launch[0]
        lasting = dict.fromkeys(
            (rank, reason, text)
            for rank, reason, text in self._notes[:older_count]
            if reason == EventReason.SNAPSHOTS_DEGRADED
        )
        return (*lasting, *self._notes[older_count:]), older_count - len(lasting)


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
        self.is_full = False  # that is the problem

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
            problem, self.is_full = await self._try_once()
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

    async def _try_once(self) -> tuple[str | None, bool]:
        """Run the test. Return why it failed, or None, and whether the storage is full."""
        try:
            await self._calls.make(self._test, limit_s=ANSWER_S)
        except TimeoutError:
            return f"it did not respond within {ANSWER_S:.0f} s", False
        except Untrusted, IsADirectoryError:
            # The job has left a link, a pipe or a folder where we expect a plain file. The storage
            # itself has answered, so this is no outage.
            return None, False
        except Exception as error:  # storage libraries raise many types
            problem = getattr(error, "strerror", None) or str(error) or type(error).__name__
            return problem, isinstance(error, StorageFull)
        return None, False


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
        self.missing_bytes = 0  # a start waits until that much is free
        self.reading = StorageProbe(self._require_startable, changed)
        self.writing = StorageProbe(self._write_test_file, changed)

    @property
    def status(self) -> StorageStatus:
        return StorageStatus(
            self.reading.problem,
            self.writing.problem,
            self.reading.is_awaited or self.writing.is_awaited,
            self.writing.is_full,
        )

    def require_mounted(self) -> None:
        """Raise NotMounted or the errors of storage. It blocks, so call it in a thread."""
        if has_owner(self._url):
            self.expects_owner = True
        elif self.expects_owner:
            raise NotMounted(self._url)

    def _require_startable(self) -> None:
        self.require_mounted()
        path = local_path(self._url)
        if self.missing_bytes and path and shutil.disk_usage(path).free < self.missing_bytes:
            raise StorageFull(
                f"the disk is full: a restart first needs {format_bytes(self.missing_bytes)} "
                "to keep the results of the last start"
            )
        self.missing_bytes = 0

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
