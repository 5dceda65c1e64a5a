"""An agent's work on the files of its job: it prepares them for each generation, and stores
outputs. With an object store, it also copies logs and the script's own files.

Storage may hang, so all work runs in threads. We stop waiting for work that makes no progress, and
report that.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from keepstep.reasons import EventReason
from workers.agent.files.restart_files import RestartFiles
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.processes import RankProcesses
from workers.contract.agent_messages import OutputsResult
from workers.contract.messages import FailureClass
from workers.contract.orders import PrepareFiles
from workers.files.mirror import FileMirror
from workers.files.outputs import BadOutputError, list_outputs, store_outputs
from workers.files.script_files import SCRIPT_TOPS, format_file_names
from workers.files.tree import Changed, TickCallback
from workers.policy.membership.lost_nodes import FILES_LOST
from workers.storage.folders import StorageFull
from workers.storage.owner import NotMounted
from workers.system.background import start_thread
from workers.system.processes import inodes_being_written, list_group_processes

# Between copies while ranks run.
LOGS_S = 2.0
FILES_S = 5.0
# Between looks at the script's own checkpoints, and at the files that a restart may overwrite.
WATCH_S = 0.5
WATCH_SHARE = 0.2  # of the time, at most
QUICK_S = 0.1  # the longest that a recovery from KeepStep's state waits for copies
QUICK_OUTSIDE_S = 1.0  # in addition, if it has to search places outside the job's folder
STALL_S = 20.0  # without progress, while ranks wait for their restart
PATIENT_STALL_S = 120.0  # the same when no rank waits
# Between attempts to store files. If outputs still fail, the ranks have to run again.
STORE_PAUSES_S = (1.0, 4.0, 15.0, 60.0)


class JobFileManager:
    """Prepares the job's files for each generation, and copies them to storage."""

    def __init__(
        self,
        context: NodeContext,
        environment: JobEnvironment,
        ranks: RankProcesses,
        find_parent_url: Callable[[], str | None],
    ) -> None:
        self._find_parent_url = find_parent_url
        # Of the newest generation that this node has prepared.
        self._restart: RestartFiles | None = None
        self._context = context
        self._environment = environment
        self._ranks = ranks
        self._loop = asyncio.get_running_loop()
        self._logs = ranks.remote_logs
        self._home = context.home
        self._mirror = (
            FileMirror(context.home, context.spec.storage_url, self._say) if self._logs else None
        )
        self._tasks: dict[tuple[str, int], asyncio.Task[Any]] = {}  # by kind and generation
        self._attempt = context.spec.attempt
        self._progress_at = 0.0

    def start(self) -> None:
        """Begin to copy logs and files regularly, if the storage is an object store."""
        if self._logs is not None:
            self._once("logs", 0, partial(self._repeat, LOGS_S, "logs", self._logs.upload))
            self._once("files", 0, partial(self._repeat, FILES_S, "files", self._push_closed_files))

    @property
    def copying(self) -> bool:
        """Whether the end or the start of a generation has to wait for files."""
        # Until the launch that follows.
        prepares = any(
            kind == "prepare" and of > self._ranks.generation for kind, of in self._tasks
        )
        return prepares or any(
            kind == "stop" and not task.done() for (kind, _), task in self._tasks.items()
        )

    @property
    def is_retrying(self) -> bool:
        """Whether the end of the group has to wait for files that storage has refused.

        A restart does not.
        """
        return any(kind == "retry" and not task.done() for (kind, _), task in self._tasks.items())

    @property
    def doubtful_checkpoint(self) -> str | None:
        restart = self._current_restart
        return restart.watch.doubtful if restart and restart.watch else None

    @property
    def _current_restart(self) -> RestartFiles | None:
        return (
            self._restart
            if self._restart and self._restart.order.generation == self._ranks.generation
            else None
        )

    def stopped(self, generation: int) -> None:
        """Copy the last files and logs of a generation whose ranks have ended."""
        self._cancel(
            lambda kind, of: (
                kind in ("store", "share", "prepare", "hold", "guard", "watch") and of <= generation
            )
        )
        restart = self._current_restart
        has_copies = restart and (restart.watch or restart.guard.has_copies)
        if (
            self._mirror is not None
            or (has_copies and self._ranks.all_succeeded)
            or (restart and restart.has_suspect)
        ):
            self._once("stop", generation, self._copy_rest)

    async def prepare(self, order: PrepareFiles, wait_s: float) -> tuple[str, ...] | None:
        """Get the script's files ready, once for each generation.

        Return the arguments of ``restart.resume``; None: call again.
        """
        has_work = self._context.spec.restart.resume or (self._is_first and order.generation > 0)
        if self._mirror is None and not has_work:
            return ()
        task = self._once("prepare", order.generation, partial(self._prepare, order))
        await asyncio.wait([task], timeout=wait_s)
        if not task.done():
            return None
        arguments: tuple[str, ...] | None = None if task.cancelled() else task.result()
        if arguments is None:
            self._tasks.pop(("prepare", order.generation), None)
        return arguments

    @property
    def _is_first(self) -> bool:
        return self._context.index == self._context.spec.active_indexes[0]

    async def _prepare(self, order: PrepareFiles) -> tuple[str, ...] | None:
        self._cancel(lambda kind, of: kind == "retry")  # the next generation copies what is left
        if self._mirror is not None and not await self._pull(self._mirror, order.generation):
            return None
        restart = RestartFiles(self._context, self._environment, self._ranks, order, self._say)
        if self._is_first and not await self._choose_checkpoint(restart):
            return None
        self._restart = restart
        if self._mirror is not None and self._is_first:
            await self._try_keeping(restart.mark_start, STALL_S)
        if order.generation > 0 and (self._is_first or self._mirror is not None):
            await self._wait_for_copies(restart)
        if restart.watch or restart.shares_checkpoints:
            look = restart.follow_saves if restart.watch else restart.publish_open_files
            writing = partial(self._list_busy, order.generation)
            self._once(
                "watch",
                order.generation,
                partial(self._keep_looking, lambda tick: look(writing, tick)),
            )
        return restart.arguments

    async def _wait_for_copies(self, restart: RestartFiles) -> None:
        may_start = asyncio.Event()
        self._once("hold", restart.order.generation, partial(self._hold, restart, may_start))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(may_start.wait(), QUICK_S if restart.order.has_state else None)
        if restart.has_places:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(may_start.wait(), QUICK_OUTSIDE_S)

    async def _choose_checkpoint(self, restart: RestartFiles) -> bool:
        """Return whether the ranks may start. An error must not make them start over."""
        spec = self._context.spec
        if spec.restart.resume is None:
            return True
        if not restart.order.uses_own_checkpoint:
            await self._try_keeping(partial(restart.skip_checkpoint, spec.restart.resume), STALL_S)
            return True
        try:
            await self._watched(
                partial(restart.choose_checkpoint, spec.restart.resume, self._find_parent_url),
                PATIENT_STALL_S,
            )
            # The other nodes need what was put back.
            if self._mirror is not None and len(spec.nodes) > 1:
                await self._watched(
                    partial(self._mirror.push, (self._attempt, restart.order.generation)),
                    PATIENT_STALL_S,
                )
        except Exception as error:
            self._say(
                "the ranks wait, because KeepStep cannot prepare the checkpoint of "
                f"restart.resume.when: {_summarize_error(error)}"
            )
            return False
        return True

    async def _hold(self, restart: RestartFiles, may_start: asyncio.Event) -> None:
        generation = restart.order.generation
        await self._try_keeping(
            partial(restart.hold, partial(self._loop.call_soon_threadsafe, may_start.set)),
            PATIENT_STALL_S,
        )
        may_start.set()
        if restart.guard.has_copies:
            self._once(
                "guard", generation, partial(self._keep_looking, restart.guard.keep_overwritten)
            )

    async def _keep_looking(self, work: Callable[[TickCallback], object]) -> None:
        took_s = 0.0
        while True:
            await asyncio.sleep(max(WATCH_S, took_s / WATCH_SHARE))
            started = time.monotonic()
            await self._try_keeping(work, None)
            took_s = time.monotonic() - started

    async def _try_keeping(
        self, work: Callable[[TickCallback], object], stall_s: float | None
    ) -> None:
        try:
            await self._watched(work, stall_s)
        except NotMounted:  # so the script cannot overwrite anything either
            pass
        except Exception as error:
            self._say(
                "KeepStep cannot keep copies of the script's files, "
                f"so they are lost if it overwrites them: {_summarize_error(error)}"
            )

    async def share(self, generation: int) -> OutputsResult:
        """Copy the files of ranks that have succeeded to storage, where the node that stores the
        outputs finds them.
        """
        mirror = self._mirror
        if mirror is None:
            return OutputsResult(generation)

        def work(tick: TickCallback) -> None:
            unfinished = mirror.push((self._attempt, generation), tick)
            for path in (
                path
                for output in list_outputs(self._context.spec, self._home).values()
                for path, _ in output.files.values()
            ):
                if path in unfinished:
                    raise Changed(f"{path} changed while it was copied")

        return await self._result("share", generation, work)

    async def store(self, generation: int) -> OutputsResult:
        """Store the job's outputs, after every node has done ``share``."""
        spec = self._context.spec

        def work(tick: TickCallback) -> None:
            if self._mirror is not None:
                self._mirror.pull(tick, [f"work/{path}" for path in spec.outputs.values()])
                if any(
                    output.has_links or not output.files
                    for output in list_outputs(spec, self._home).values()
                ):
                    self._mirror.pull(tick, SCRIPT_TOPS)  # a link may lead to another node's files
            left_out = store_outputs(spec, generation, self._home, tick)
            if left_out:
                why = (
                    "they are pipes, or links that are broken, circular, "
                    "or lead out of the job's folders"
                )
                self._say(
                    f"the outputs lack {format_file_names(left_out)}, because {why}. "
                    "Let the script copy what you need"
                )

        return await self._result("store", generation, work)

    def close(self) -> None:
        self._cancel(lambda kind, of: True)

    async def settle(self, limit_s: float) -> None:
        """After ``close``, try to store the last output of the ranks, and to remove the copies that
        were not needed.
        """
        if self._restart and self._restart.guard.has_copies:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(
                    self._try_keeping(self._restart.guard.release, limit_s), limit_s
                )
        if self._logs is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._try("logs", self._upload_last_logs, limit_s), limit_s)

    async def _result(
        self, kind: str, generation: int, work: Callable[[TickCallback], object]
    ) -> OutputsResult:
        async def attempts() -> OutputsResult:
            try:
                await self._retried(work)
            except BadOutputError as error:
                return OutputsResult(
                    generation, self._context.mask.text(str(error)), FailureClass.USER
                )
            except Exception as error:  # storage libraries raise many types
                blame = (
                    FailureClass.DISK_FULL
                    if isinstance(error, StorageFull)
                    else FailureClass.INFRASTRUCTURE
                )
                return OutputsResult(
                    generation, self._context.mask.text(_describe_error(error)), blame
                )
            return OutputsResult(generation)

        task = self._once(kind, generation, attempts)
        await asyncio.wait([task])  # it goes on if the coordinator dies
        return (
            OutputsResult(generation, "the ranks were stopped")
            if task.cancelled()
            else task.result()
        )

    async def _retried(
        self, work: Callable[[TickCallback], object], *, outlasts_outage: bool = True
    ) -> None:
        """Try ``work`` again after each of STORE_PAUSES_S, then raise its error.

        ``outlasts_outage``: tries in an outage don't count.
        """
        pauses = list(STORE_PAUSES_S)
        probe = self._context.storage.writing
        while True:
            try:
                return await self._watched(work, PATIENT_STALL_S)
            except Exception as error:
                if outlasts_outage and not await probe.passes():
                    await probe.wait_until_passed()
                elif isinstance(error, BadOutputError) or not pauses:
                    raise
                else:
                    await asyncio.sleep(pauses.pop(0))

    async def _pull(self, mirror: FileMirror, generation: int) -> bool:
        """A node that ran the last generation has its own files, so it may restart without storage.

        Any other one must wait.
        """
        has_run = bool(self._ranks.reports()) and self._ranks.generation == generation - 1
        try:
            if (
                self._context.spec.inherits
                and generation == self._context.spec.first_generation
                and mirror.is_new
            ):
                self._say(FILES_LOST, EventReason.WORK_SKIPPED)
            await self._watched(
                partial(mirror.begin, (self._attempt, generation)),
                STALL_S if has_run else PATIENT_STALL_S,
            )
        except Exception as error:
            then = (
                "its ranks restart with the files that it has"
                if has_run
                else "its ranks wait for them"
            )
            self._say(
                f"a node cannot get the job's files from storage, so {then}: "
                f"{_describe_error(error)}"
            )
            return has_run
        return True

    async def _copy_rest(self) -> None:
        restart = self._current_restart
        if restart:
            await self._try_keeping(restart.finish, STALL_S)
        if self._mirror is None:
            return
        last = (self._attempt, self._ranks.generation) if self._ranks.reports() else None
        push = partial(self._mirror.push, last, killed=not self._ranks.all_succeeded)
        if not all(
            await asyncio.gather(
                self._try("files", push, STALL_S),
                self._try("logs", self._upload_last_logs, STALL_S),
            )
        ):
            self._once("retry", self._ranks.generation, partial(self._retry_rest, push))

    async def _retry_rest(self, push: Callable[[TickCallback], object]) -> None:
        """The script's files may be its only state.

        Logs are not worth keeping GPUs through a long outage.
        """
        logs = self._retried(self._upload_last_logs, outlasts_outage=False)
        # The first error was reported.
        await asyncio.gather(self._retried(push), logs, return_exceptions=True)

    def _upload_last_logs(self, tick: TickCallback) -> None:
        assert self._logs is not None
        self._ranks.settle()
        self._logs.upload(tick)

    def _push_closed_files(self, tick: TickCallback) -> None:
        generation = self._ranks.generation
        if (
            self._mirror is not None
            and self._ranks.reports()
            and ("stop", generation) not in self._tasks
        ):
            self._mirror.push(
                (self._attempt, generation), tick, partial(self._list_busy, generation)
            )

    def _list_busy(self, generation: int) -> dict[int, Path] | None:
        """Return the inodes that are being written.

        A killed rank closes its files too, so return None unless all ranks are still there.
        """
        ranks = self._ranks
        inodes = inodes_being_written(list_group_processes(self._context.spec.job_id))
        needed = {r.pid for r in ranks.reports() if r.exit_code != 0 and not r.serves}
        return (
            inodes
            if ranks.generation == generation
            and needed <= set(list_group_processes(self._context.spec.job_id))
            else None
        )

    async def _repeat(
        self, pause_s: float, what: str, work: Callable[[TickCallback], object]
    ) -> None:
        while True:
            await asyncio.sleep(pause_s)
            # No limit, or threads would pile up behind one that hangs.
            await self._try(what, work, None)

    async def _try(
        self, what: str, work: Callable[[TickCallback], object], stall_s: float | None
    ) -> bool:
        try:
            await self._watched(work, stall_s)
        except Exception as error:
            self._say(
                f"a node cannot copy its newest {what} to storage. "
                f"They are lost if the job leaves the node: {_describe_error(error)}"
            )
            return False
        return True

    async def _watched(self, work: Callable[[TickCallback], object], stall_s: float | None) -> None:
        """Run ``work`` in a thread.

        Raises TimeoutError after ``stall_s`` in which no work made progress; one may wait for
        another.
        """
        abandoned = False
        started = time.monotonic()

        def tick() -> None:
            if abandoned:
                raise InterruptedError("the copy was cancelled")
            self._progress_at = time.monotonic()

        def work_if_mounted() -> None:
            if self._mirror is None:
                self._context.storage.require_mounted()
            work(tick)

        call = asyncio.wrap_future(start_thread(work_if_mounted))
        try:
            while not (await asyncio.wait([call], timeout=1.0))[0]:
                if (
                    stall_s is not None
                    and time.monotonic() - max(started, self._progress_at) > stall_s
                ):
                    raise TimeoutError(
                        f"{self._context.spec.storage_url} moved no data for {stall_s:g} s"
                    )
            call.result()
        finally:
            abandoned = True
            call.cancel()

    def _once(
        self, kind: str, generation: int, work: Callable[[], Coroutine[Any, Any, Any]]
    ) -> asyncio.Task[Any]:
        if (kind, generation) not in self._tasks:
            task = self._tasks[kind, generation] = asyncio.create_task(work())
            task.add_done_callback(lambda _: self._context.notify_change())
        return self._tasks[kind, generation]

    def _cancel(self, matches: Callable[[str, int], bool]) -> None:
        for key in [key for key in self._tasks if matches(*key)]:
            self._tasks.pop(key).cancel()

    def _say(self, text: str, reason: EventReason = EventReason.RECORD_INCOMPLETE) -> None:
        """Record an event once. Works from any thread."""
        # The job chooses the names of its files.
        text = text.encode(errors="backslashreplace").decode()
        rank = next(iter(self._context.all_ranks), 0)
        if self._context.notes.add_once(rank, reason, text):
            self._loop.call_soon_threadsafe(self._context.notify_change)


def _summarize_error(error: Exception) -> str:
    """Leave out temporary names, which would make each try a new event."""
    return re.sub(r"[0-9a-f]{32}|(?<=/fd/)\d+", "*", _describe_error(error))


def _describe_error(error: Exception) -> str:
    """Leave out the address that S3 clients add: it differs for each object, and each new text
    would be a new event.
    """
    return f"{type(error).__name__}: " + str(error).partition(': "http')[0]
