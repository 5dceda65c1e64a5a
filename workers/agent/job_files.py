"""An agent's work on the files of its job: it stores outputs. With an object store, it also copies logs and the script's own files.

Storage may hang, so all work runs in threads. We stop waiting for work that makes no progress, and report that.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from keepstep.reasons import EventReason
from workers.agent.ranks import Ranks
from workers.checkpoint.storage import LocalFolder, StorageFull
from workers.contract.agent_messages import OutputsResult
from workers.contract.messages import FailureClass
from workers.files.mirror import Mirror
from workers.files.outputs import BadOutput, list_outputs, store_outputs
from workers.files.tree import Changed, Tick
from workers.system.background import start_thread
from workers.system.processes import group_processes, inodes_being_written

LOGS_S, FILES_S = 2.0, 5.0  # between copies while ranks run
STALL_S = 20.0  # without progress, while ranks wait for their restart
PATIENT_STALL_S = 120.0  # the same when no rank waits
STORE_PAUSES_S = (1.0, 4.0, 15.0, 60.0)  # between attempts to store outputs; if all fail, the ranks have to run again


class JobFiles:
    """``changed`` is called after each change that the coordinator must learn at once."""

    def __init__(self, ranks: Ranks, changed: Callable[[], None]) -> None:
        self._ranks, self._changed, self._loop = ranks, changed, asyncio.get_running_loop()
        self._logs, self._work = ranks.remote_logs, LocalFolder(ranks.logs / "work", ranks.logs)
        self._mirror = Mirror(ranks.logs, ranks.spec.storage_url, self._say) if self._logs else None
        self._tasks: dict[tuple[str, int], asyncio.Task[Any]] = {}  # by kind and generation
        self._attempt, self._progress_at = ranks.spec.attempt, 0.0
        if self._logs is not None:
            self._once("logs", 0, partial(self._repeat, LOGS_S, "logs", self._logs.upload))
            self._once("files", 0, partial(self._repeat, FILES_S, "files", self._push_closed_files))

    @property
    def copying(self) -> bool:
        """Whether the end or the start of a generation has to wait for files."""
        pulls = any(kind == "pull" and of > self._ranks.generation for kind, of in self._tasks)  # until the launch that follows
        return pulls or any(kind == "stop" and not task.done() for (kind, _), task in self._tasks.items())

    def stopped(self, generation: int) -> None:
        """Copy the last files and logs of a generation whose ranks have ended."""
        self._cancel(lambda kind, of: kind in ("store", "share", "pull") and of <= generation)
        if self._mirror is not None:
            self._once("stop", generation, self._copy_rest)

    async def arrived(self, generation: int, wait_s: float) -> bool:
        """Get the files that other nodes have saved. Return whether ``generation`` may start. Call again if not."""
        if self._mirror is None:
            return True
        task = self._once("pull", generation, partial(self._pull, self._mirror, generation))
        await asyncio.wait([task], timeout=wait_s)
        if task.done() and (task.cancelled() or not task.result()):
            self._tasks.pop(("pull", generation), None)
            return False
        return task.done()

    async def share(self, generation: int) -> OutputsResult:
        """Copy the files of ranks that have succeeded to storage, where the node that stores the outputs finds them."""
        if (mirror := self._mirror) is None:
            return OutputsResult(generation)

        def work(tick: Tick) -> None:
            unfinished = mirror.push((self._attempt, generation), tick)
            for path in (path for files in list_outputs(self._ranks.spec, self._work).values() for path in files):
                if f"work/{path}" in unfinished:
                    raise Changed(f"{path} changed while it was copied")

        return await self._result("share", generation, work)

    async def store(self, generation: int) -> OutputsResult:
        """Store the job's outputs, after every node has done ``share``."""
        spec = self._ranks.spec

        def work(tick: Tick) -> None:
            if self._mirror is not None:
                self._mirror.pull(tick, [f"work/{path}" for path in spec.outputs.values()])
            store_outputs(spec, generation, self._work, tick)

        return await self._result("store", generation, work)

    def close(self) -> None:
        self._cancel(lambda kind, of: True)

    async def settle(self, limit_s: float) -> None:
        """After ``close``, try to store the last output of the ranks."""
        if self._logs is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._try("logs", self._upload_last_logs, limit_s), limit_s)

    async def _result(self, kind: str, generation: int, work: Callable[[Tick], object]) -> OutputsResult:
        async def attempts() -> OutputsResult:
            for pause in (*STORE_PAUSES_S, None):
                try:
                    await self._watched(work, PATIENT_STALL_S)
                    break
                except BadOutput as error:
                    return OutputsResult(generation, self._ranks.mask.text(str(error)), FailureClass.USER)
                except Exception as error:  # storage libraries raise many types
                    if pause is None:
                        blame = FailureClass.DISK_FULL if isinstance(error, StorageFull) else FailureClass.INFRASTRUCTURE
                        return OutputsResult(generation, self._ranks.mask.text(_described(error)), blame)
                    await asyncio.sleep(pause)
            return OutputsResult(generation)

        task = self._once(kind, generation, attempts)
        await asyncio.wait([task])  # it goes on if the coordinator dies
        return OutputsResult(generation, "the ranks were stopped") if task.cancelled() else task.result()

    async def _pull(self, mirror: Mirror, generation: int) -> bool:
        """A node that ran the last generation has its own files, so it may restart without storage. Any other one must wait."""
        has_run = bool(self._ranks.reports()) and self._ranks.generation == generation - 1
        try:
            await self._watched(partial(mirror.begin, (self._attempt, generation)), STALL_S if has_run else PATIENT_STALL_S)
        except Exception as error:
            then = "its ranks restart with the files that it has" if has_run else "its ranks wait for them"
            self._say(f"a node cannot get the job's files from storage, so {then}: {_described(error)}")
            return has_run
        return True

    async def _copy_rest(self) -> None:
        assert self._mirror is not None
        last = (self._attempt, self._ranks.generation) if self._ranks.reports() else None
        push = partial(self._mirror.push, last, killed=not self._ranks.all_succeeded)
        await asyncio.gather(self._try("files", push, STALL_S), self._try("logs", self._upload_last_logs, STALL_S))

    def _upload_last_logs(self, tick: Tick) -> None:
        assert self._logs is not None
        self._ranks.settle()
        self._logs.upload(tick)

    def _push_closed_files(self, tick: Tick) -> None:
        ranks, generation = self._ranks, self._ranks.generation

        def writing() -> set[int] | None:
            """A killed rank closes its files too, so the answer counts only if all ranks are still there afterwards."""
            inodes = inodes_being_written(group_processes(ranks.spec.job_id))
            needed = {r.pid for r in ranks.reports() if r.exit_code != 0 and not r.serves}
            return inodes if ranks.generation == generation and needed <= set(group_processes(ranks.spec.job_id)) else None

        if self._mirror is not None and ranks.reports() and ("stop", generation) not in self._tasks:
            self._mirror.push((self._attempt, generation), tick, writing)

    async def _repeat(self, pause_s: float, what: str, work: Callable[[Tick], object]) -> None:
        while True:
            await asyncio.sleep(pause_s)
            await self._try(what, work, None)  # no limit, or threads would pile up behind one that hangs

    async def _try(self, what: str, work: Callable[[Tick], object], stall_s: float | None) -> None:
        try:
            await self._watched(work, stall_s)
        except Exception as error:
            self._say(f"a node cannot copy its newest {what} to storage. They are lost if the job leaves the node: {_described(error)}")

    async def _watched(self, work: Callable[[Tick], object], stall_s: float | None) -> None:
        """Run ``work`` in a thread. Raises TimeoutError after ``stall_s`` in which no work made progress; one may wait for another."""
        abandoned, started = False, time.monotonic()

        def tick() -> None:
            if abandoned:
                raise InterruptedError("the copy was cancelled")
            self._progress_at = time.monotonic()

        call = asyncio.wrap_future(start_thread(work, tick))
        try:
            while not (await asyncio.wait([call], timeout=1.0))[0]:
                if stall_s is not None and time.monotonic() - max(started, self._progress_at) > stall_s:
                    raise TimeoutError(f"{self._ranks.spec.storage_url} moved no data for {stall_s:g} s")
            call.result()
        finally:
            abandoned = True
            call.cancel()

    def _once(self, kind: str, generation: int, work: Callable[[], Coroutine[Any, Any, Any]]) -> asyncio.Task[Any]:
        if (kind, generation) not in self._tasks:
            task = self._tasks[kind, generation] = asyncio.create_task(work())
            task.add_done_callback(lambda _: self._changed())
        return self._tasks[kind, generation]

    def _cancel(self, matches: Callable[[str, int], bool]) -> None:
        for key in [key for key in self._tasks if matches(*key)]:
            self._tasks.pop(key).cancel()

    def _say(self, text: str) -> None:
        """Record an event once. Works from any thread."""
        note = (next(iter(self._ranks.spec.processes_on(self._ranks.index)), 0), EventReason.RECORD_INCOMPLETE, text)
        if note not in self._ranks.notes:
            self._ranks.notes.append(note)
            self._loop.call_soon_threadsafe(self._changed)


def _described(error: Exception) -> str:
    """Leave out the address that S3 clients add: it differs for each object, and each new text would be a new event."""
    return f"{type(error).__name__}: " + str(error).partition(': "http')[0]
