"""An agent's work on the files of its job: it prepares them for each generation, and stores
outputs. With an object store, it also copies logs and the script's own files.

Storage may hang, so all work runs in threads. We stop waiting for work that makes no progress, and
report that.

Each background task has a generation and one of these kinds:

- "prepare": gets the files ready before a launch.
- "logs", "files": upload while ranks run.
- "watch": waits for a new checkpoint of the script's own.
- "writers": notes which files are open for writing, until the first step.
- "stop", then "retry": copies the last files after the ranks have ended, and tries again.
- "share", "store": upload a node's files after a success, and store the job's outputs.
"""

import asyncio
import contextlib
import json
import math
import re
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import write_atomically
from keepstep.protocol.reasons import EventReason
from workers.agent.earlier_start import (
    find_results,
    keep_results,
)
from workers.agent.incomplete_files import (
    LONGEST_WATCH_S,
    find_incomplete_files,
    move_incomplete_files,
)
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.agent.script_resume import CheckpointWatch, ScriptResume
from workers.contract.agent_messages import OutputsResult, ScriptCheckpointStatus
from workers.contract.messages import FailureClass
from workers.contract.orders import PrepareFiles
from workers.contract.protection import LastStart
from workers.files.inheritance import INHERITED_MARK, inherit_outputs
from workers.files.mirror import FileMirror
from workers.files.outputs import BadOutputError, list_outputs, store_outputs
from workers.files.tree import EARLIER_START, SCRIPT_TOPS, Changed, TickCallback, format_file_names
from workers.policy.lost_nodes import FILES_LOST
from workers.preparation.context import UnusableJob, find_usable_folder
from workers.storage import folders
from workers.system.background import (
    ProgressClock,
    run_in_thread,
    start_thread,
    wait_unless_stalled,
)
from workers.system.processes import inodes_being_written, list_group_processes

# The pauses between uploads while ranks run.
LOGS_S = 2.0
FILES_S = 5.0
STALL_S = 20.0  # we give up work after this long without progress, if ranks wait for it
PATIENT_STALL_S = 120.0  # the same when no rank waits
# The pauses between attempts to store files. If outputs still fail, the ranks have to run again.
STORE_PAUSES_S = (1.0, 4.0, 15.0, 60.0)
# The first pause between two looks at the open files.
SHORTEST_WATCH_S = 0.5
OPEN_FILES = ".open-files"  # in place, the job's folder keeps the last look for the next launch
MOVED = (
    "the last start ended before its first step, while it was writing {}. "
    "KeepStep moved that to {}/, so the script writes it again. "
    "To keep such files in place, list them in `outputs`, "
    "or write them into KEEPSTEP_CHECKPOINT_DIR"
)
INCOMPLETE = (
    "the last start ended before its first step, while it was writing {}. "
    "That may be incomplete, so delete or check it, and launch again"
)
KEPT = (
    f"the script may start over and overwrite its results, so {EARLIER_START}/ has a copy of {{}}"
)


class JobFileManager:
    """Prepares the job's files for each generation, and copies them to storage.

    With an object store, each node has its own folders, and ``_mirror`` keeps them in step. With a
    shared disk, there is no mirror. Blocking work takes a ``tick`` callback, which it calls to
    show progress, and which raises once we have given that work up.
    """

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        # This belongs to the newest generation that this node has prepared.
        self._resume: ScriptResume | None = None
        self._context = context
        self._ranks = ranks
        self._loop = asyncio.get_running_loop()
        self._remote_logs = ranks.remote_logs
        self._mirror: FileMirror | None = None
        # ``remote_logs`` uploads the logs, and exists only if the storage is an object store.
        if self._remote_logs:
            self._mirror = FileMirror(context.home, context.spec.storage_url, self._report)
        self._tasks: dict[tuple[str, int], asyncio.Task[Any]] = {}  # by kind and generation
        self._attempt = context.spec.attempt
        self._open_inodes: set[int] = set()  # of files that the last ranks were writing
        self.progress = ProgressClock()

    def start(self) -> None:
        """Begin to copy logs and files regularly, if the storage is an object store."""
        if self._remote_logs is None:
            return
        upload_logs = partial(self._upload_forever, LOGS_S, "logs", self._remote_logs.upload)
        upload_files = partial(self._upload_forever, FILES_S, "files", self._push_closed_files)
        # These two tasks run through all generations, so their number is only a placeholder.
        self._start_task_once("logs", generation=0, work=upload_logs)
        self._start_task_once("files", generation=0, work=upload_files)

    def prepares_for_all(self, order: PrepareFiles) -> bool:
        """Whether the first node has to choose, copy or move files for the others."""
        return bool(self._context.spec.restart.resume or self._may_inherit or order.last_start)

    @property
    def _may_inherit(self) -> bool:
        spec = self._context.spec
        return bool(spec.continued_url and spec.outputs) and not self._ranks.reports()

    @property
    def is_copying(self) -> bool:
        """Whether the end or the start of a generation has to wait for files."""
        return self._has_running_task("prepare") or self._has_running_task("stop")

    @property
    def awaits_launch(self) -> bool:
        """Whether we have begun to prepare the files of a generation that is not launched yet."""
        return any(
            kind == "prepare" and generation > self._ranks.generation
            for kind, generation in self._tasks
        )

    @property
    def is_retrying(self) -> bool:
        """Whether the end of the group has to wait for files that storage has refused.

        A restart does not wait for them.
        """
        return self._has_running_task("retry")

    def _has_running_task(self, wanted_kind: str) -> bool:
        return any(
            kind == wanted_kind and not task.done() for (kind, _), task in self._tasks.items()
        )

    @property
    def script_checkpoint(self) -> ScriptCheckpointStatus:
        generation = self._ranks.generation
        status = ScriptCheckpointStatus()
        if self._resume and self._resume.order.generation == generation:
            status = self._resume.status
        watch = self._tasks.get(("watch", generation))
        if watch is None or not watch.done() or watch.cancelled() or watch.exception():
            return status
        return replace(status, has_newer=True, newer_number=watch.result())

    def on_ranks_launched(self, generation: int) -> None:
        """Watch for a checkpoint, which starts a rehearsal, or shows that a restart has worked."""
        if 0 in self._context.all_ranks:
            self._start_task_once("writers", generation, partial(self._watch_writers, generation))
        if 0 in self._context.all_ranks and (generation > 0 or self._context.spec.rehearse):
            watch = CheckpointWatch(self._context, self._ranks)
            self._start_task_once("watch", generation, watch.wait_for_checkpoint)

    def on_ranks_stopped(self, generation: int) -> None:
        """Cancel the tasks of an ended generation, and copy its last files to an object store."""
        kinds_to_end = ("store", "share", "prepare", "watch", "writers")
        self._cancel_tasks(
            lambda kind, task_generation: kind in kinds_to_end and task_generation <= generation
        )
        if self._mirror is not None:
            self._start_task_once("stop", generation, partial(self._copy_last_files, self._mirror))

    async def prepare(self, order: PrepareFiles, wait_s: float) -> tuple[str, ...] | None:
        """Get the script's files ready, once for each generation.

        Return the arguments of ``restart.resume``. Return None if the files are not ready within
        ``wait_s``, or if the work failed. The caller then calls again. Raises UnusableJob.
        """
        if self._mirror is None and not self.prepares_for_all(order):
            return ()
        task = self._start_task_once("prepare", order.generation, partial(self._prepare, order))
        await asyncio.wait([task], timeout=wait_s)
        if not task.done():
            return None
        arguments: tuple[str, ...] | None = None if task.cancelled() else task.result()
        if arguments is None:  # let the next call start over
            self._tasks.pop(("prepare", order.generation), None)
        return arguments

    async def _prepare(self, order: PrepareFiles) -> tuple[str, ...] | None:
        """Do the work of ``prepare``. Return None if the ranks must not start yet."""
        # Stop retrying the last generation's uploads: the new generation uploads what is left.
        self._cancel_tasks(lambda kind, _generation: kind == "retry")
        if self._mirror is not None and not await self._pull_files(self._mirror, order.generation):
            return None
        spec = self._context.spec
        if not self.prepares_for_all(order) or self._context.index != spec.active_indexes[0]:
            return ()
        policy = spec.restart.resume
        resume = ScriptResume(self._context, policy, order, self._report) if policy else None
        try:
            work = partial(self._prepare_for_all, order, resume)
            await self._run_until_stalled(work, PATIENT_STALL_S)
        except UnusableJob:
            raise
        except Exception as error:  # the ranks must wait, or they would start over
            self._report(
                "the ranks wait, because KeepStep cannot prepare the script's files: "
                f"{_summarize_error(error)}"
            )
            return None
        self._resume = resume
        return resume.arguments if resume else ()

    def _prepare_for_all(
        self, order: PrepareFiles, resume: ScriptResume | None, tick: TickCallback
    ) -> None:
        """Choose the script's checkpoint, and give a retry the files of the job that it continues.

        Outputs come second, because one that matches ``restart.resume.when`` would otherwise pass
        for this job's own checkpoint.
        """
        spec = self._context.spec
        find_continued = partial(find_usable_folder, spec.continued_url)
        if resume:
            resume.choose(find_continued, tick)
        if order.last_start and not (resume and resume.status.path):
            self._set_aside(order.last_start, tick)
        storage = folders.open_folder(spec.storage_url)
        inherits = self._may_inherit and storage.size(INHERITED_MARK) is None
        resumes = order.has_state or (resume and resume.status.path)
        if inherits and resumes and (url := find_continued()):
            inherit_outputs(spec, url, self._context.home, self._context.tmp, self._report, tick)
        # The other nodes need what a retry has copied too.
        has_new_files = (
            inherits or order.last_start or (len(spec.nodes) > 1 and order.uses_own_checkpoint)
        )
        if self._mirror is not None and has_new_files:
            self._mirror.push((self._attempt, order.generation), tick)
        if inherits:
            storage.write(INHERITED_MARK, [])

    def _set_aside(self, start: LastStart, tick: TickCallback) -> None:
        """Keep the results of the last start, and move away what it has left half-written."""
        spec = self._context.spec
        home = self._context.home
        if start.is_preparing and self._context.user_folder:
            self._refuse_incomplete_files(self._context.user_folder, start, tick)
        elif start.is_preparing:
            paths, folder = move_incomplete_files(spec, home, start, self._open_inodes, tick)
            if paths:
                self._report(MOVED.format(format_file_names(paths), folder))
        results = find_results(spec, home, start, tick) if start.is_unprotected else {}
        if not results:
            return
        try:
            keep_results(home, start, results, tick)
        except folders.StorageFull:
            self._context.storage.missing_bytes = max(info.st_size for info in results.values())
            raise
        self._report(KEPT.format(format_file_names(results)))

    def _refuse_incomplete_files(self, folder: Path, start: LastStart, tick: TickCallback) -> None:
        """Raise UnusableJob, but only once, if the last start has left half-written files."""
        record = self._context.home.parent / start.job_id / OPEN_FILES
        if not record.exists():
            return
        names = find_incomplete_files(self._context.spec, folder, start, record, tick)
        record.unlink()
        if names:
            raise UnusableJob(INCOMPLETE.format(format_file_names(names)))

    async def _watch_writers(self, generation: int) -> None:
        """Until the first step, keep ``_open_inodes`` up to date. A kill closes all files."""
        self._open_inodes = set()
        pause_s = SHORTEST_WATCH_S
        while not any(report.step for report in self._ranks.reports()):
            if self._context.user_folder:
                record = json.dumps(list(self._open_inodes)).encode()
                with contextlib.suppress(OSError):
                    await run_in_thread(write_atomically, self._context.home / OPEN_FILES, record)
            await asyncio.sleep(pause_s)
            pause_s = min(1.05 * pause_s, LONGEST_WATCH_S)
            inodes = await asyncio.to_thread(self._list_open_inodes, generation)
            self._open_inodes = self._open_inodes if inodes is None else inodes

    async def share(self, generation: int) -> OutputsResult:
        """Upload the files of ranks that have succeeded, for the node that stores the outputs."""
        mirror = self._mirror
        if mirror is None:
            return OutputsResult(generation)

        def work(tick: TickCallback) -> None:
            unfinished = mirror.push((self._attempt, generation), tick)
            # ``push`` skips files that are still being written. Fail if an output has one.
            for output in list_outputs(self._context.spec, self._context.home).values():
                for path, _ in output.files.values():
                    if path in unfinished:
                        raise Changed(f"{path} changed while it was copied")

        return await self._run_outputs_task("share", generation, work)

    async def store(self, generation: int) -> OutputsResult:
        """Store the job's outputs, after every node has done ``share``.

        With an object store, we first download what the other nodes have written to the outputs.
        """
        spec = self._context.spec

        def work(tick: TickCallback) -> None:
            if self._mirror is not None:
                self._mirror.pull(tick, [f"work/{path}" for path in spec.outputs.values()])
                # An output may be a link, have links, or lie behind a link that we lack so far. The
                # target may be anywhere in another node's files, so then we download all of them.
                if any(
                    output.has_links or not output.files
                    for output in list_outputs(spec, self._context.home).values()
                ):
                    self._mirror.pull(tick, SCRIPT_TOPS)
            left_out = store_outputs(spec, generation, self._context.home, tick)
            if left_out:
                why = (
                    "they are env files, login files, pipes, or links that are broken, circular, "
                    "or lead out of the job's folders"
                )
                self._report(
                    f"the outputs lack {format_file_names(left_out)}, because {why}. "
                    "Let the script copy what you need"
                )

        return await self._run_outputs_task("store", generation, work)

    def close(self) -> None:
        self._cancel_tasks(lambda _kind, _generation: True)

    async def settle(self, limit_s: float) -> None:
        """After ``close``, upload the last logs, for at most ``limit_s``."""
        if self._remote_logs is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(
                    self._try_upload("logs", self._upload_last_logs, limit_s), limit_s
                )

    async def _run_outputs_task(
        self, kind: str, generation: int, work: Callable[[TickCallback], object]
    ) -> OutputsResult:
        """Run ``work`` with retries, and return its outcome. A repeated call joins the first."""

        async def run_and_assign_blame() -> OutputsResult:
            try:
                await self._run_with_retries(work)
            except BadOutputError as error:
                problem = self._context.mask.text(str(error))
                return OutputsResult(generation, problem, FailureClass.USER)
            except Exception as error:  # storage libraries raise many types
                problem = self._context.mask.text(_describe_error(error))
                if isinstance(error, folders.StorageFull):
                    return OutputsResult(generation, problem, FailureClass.DISK_FULL)
                return OutputsResult(generation, problem, FailureClass.INFRASTRUCTURE)
            return OutputsResult(generation)

        task: asyncio.Task[OutputsResult] = self._start_task_once(
            kind, generation, run_and_assign_blame
        )
        await asyncio.wait([task])  # unlike a plain await, this lets it go on if the caller dies
        if task.cancelled():
            return OutputsResult(generation, "the ranks were stopped")
        return task.result()

    async def _run_with_retries(
        self, work: Callable[[TickCallback], object], *, outlasts_outage: bool = True
    ) -> None:
        """Run ``work``. Try again after each of STORE_PAUSES_S, then raise its error.

        With ``outlasts_outage``, a try that fails in an outage of storage does not count. We then
        wait until storage is back.
        """
        pauses = list(STORE_PAUSES_S)
        probe = self._context.storage.writing
        stall_s = folders.STALL_S if outlasts_outage else PATIENT_STALL_S
        while True:
            try:
                return await self._run_until_stalled(work, stall_s)
            except Exception as error:
                if outlasts_outage and not await probe.passes():
                    await probe.wait_until_passed()
                # A bad output is the script's fault, so another try would not help.
                elif isinstance(error, BadOutputError) or not pauses:
                    raise
                else:
                    await asyncio.sleep(pauses.pop(0))

    async def _pull_files(self, mirror: FileMirror, generation: int) -> bool:
        """Get the job's newest files from storage, and return whether the ranks may start.

        A node that ran the last generation has its own files, so it may restart without storage.
        Any other node must wait.
        """
        ran_last_generation = (
            bool(self._ranks.reports()) and self._ranks.generation == generation - 1
        )
        try:
            spec = self._context.spec
            is_first_start = generation == spec.first_generation
            resumes_lost_attempt = is_first_start and spec.follows_failure and spec.prior_best_step
            # The files that the lost attempt did not upload are gone, so we warn the user.
            if resumes_lost_attempt and mirror.is_new:
                self._report(FILES_LOST, EventReason.WORK_SKIPPED)
            await self._run_until_stalled(
                partial(mirror.begin, (self._attempt, generation)),
                STALL_S if ran_last_generation else PATIENT_STALL_S,
            )
        except Exception as error:
            effect = (
                "its ranks restart with the files that it has"
                if ran_last_generation
                else "its ranks wait for them"
            )
            self._report(
                f"a node cannot get the job's files from storage, so {effect}: "
                f"{_describe_error(error)}"
            )
            return ran_last_generation
        return True

    async def _copy_last_files(self, mirror: FileMirror) -> None:
        """After the ranks have ended, upload what is left."""
        # Each upload records the generation that wrote the file. If we have no reports of ranks, an
        # earlier agent ran them. With None, the mirror then uses the generation that it remembers.
        written_by = (self._attempt, self._ranks.generation) if self._ranks.reports() else None
        # ``killed`` marks the files as possibly half-written.
        push = partial(mirror.push, written_by, killed=not self._ranks.all_succeeded)
        successes = await asyncio.gather(
            self._try_upload("files", push, STALL_S),
            self._try_upload("logs", self._upload_last_logs, STALL_S),
        )
        if not all(successes):
            retry = partial(self._retry_last_uploads, push)
            self._start_task_once("retry", self._ranks.generation, retry)

    async def _retry_last_uploads(self, push: Callable[[TickCallback], object]) -> None:
        """Try again to upload the last files and logs.

        The script's files may be its only state, so we wait for the end of an outage. Logs are
        not worth keeping GPUs for that long.
        """
        logs = self._run_with_retries(self._upload_last_logs, outlasts_outage=False)
        # We ignore further errors, because the user has already seen the first one.
        await asyncio.gather(self._run_with_retries(push), logs, return_exceptions=True)

    def _upload_last_logs(self, tick: TickCallback) -> None:
        assert self._remote_logs is not None
        self._ranks.settle()
        self._remote_logs.upload(tick)

    def _push_closed_files(self, tick: TickCallback) -> None:
        """While ranks run, upload the changed files that no process is writing."""
        generation = self._ranks.generation
        # Without reports of ranks, this agent has not started any yet.
        if self._mirror is None or not self._ranks.reports():
            return
        if ("stop", generation) in self._tasks:  # that task uploads the rest
            return
        list_open_inodes = partial(self._list_open_inodes, generation)
        self._mirror.push((self._attempt, generation), tick, list_open_inodes)

    def _list_open_inodes(self, generation: int) -> set[int] | None:
        """Return the inodes of the files that the job's processes have open for writing.

        A killed rank closes its files too, although they are not finished. So return None unless
        each training rank of ``generation`` still runs, or has succeeded.
        """
        ranks = self._ranks
        inodes = inodes_being_written(list_group_processes(self._context.spec.job_id))
        # These ranks must be alive. ``exit_code`` is None while a rank runs, and after a signal.
        # Serving ranks, such as parameter servers, do not count.
        expected_pids = {
            report.pid for report in ranks.reports() if report.exit_code != 0 and not report.serves
        }
        if ranks.generation != generation:
            return None
        # List the processes again, because a rank may have died while we read the open files.
        living_pids = set(list_group_processes(self._context.spec.job_id))
        return inodes if expected_pids <= living_pids else None

    async def _upload_forever(
        self, pause_s: float, what: str, work: Callable[[TickCallback], object]
    ) -> None:
        while True:
            await asyncio.sleep(pause_s)
            # No limit, or threads would pile up behind one that hangs.
            await self._try_upload(what, work, stall_s=math.inf)

    async def _try_upload(
        self, what: str, work: Callable[[TickCallback], object], stall_s: float
    ) -> bool:
        """Run an upload, and return whether it succeeded. ``what`` names it in the warning."""
        try:
            await self._run_until_stalled(work, stall_s)
        except Exception as error:
            self._report(
                f"a node cannot copy its newest {what} to storage. "
                f"They are lost if the job leaves the node: {_describe_error(error)}"
            )
            return False
        return True

    async def _run_until_stalled(
        self, work: Callable[[TickCallback], object], stall_s: float
    ) -> None:
        """Run ``work`` in a thread, and wait for it.

        Raises TimeoutError after ``stall_s`` without progress. The progress of other work counts
        too, because this work may be waiting for it. We cannot stop a thread, so once we no longer
        wait, its next ``tick`` raises.
        """
        abandoned = False

        def tick() -> None:
            if abandoned:
                raise InterruptedError("the copy was cancelled")
            self.progress.tick()

        def work_if_mounted() -> None:
            # If the shared disk is not mounted, we would write into its empty mount point.
            if self._mirror is None:
                self._context.storage.require_mounted()
            work(tick)

        problem = f"{self._context.spec.storage_url} moved no data for {stall_s:g} s"
        call = asyncio.wrap_future(start_thread(work_if_mounted))
        try:
            await wait_unless_stalled(call, self.progress.idle_s, stall_s, problem)
        finally:
            abandoned = True

    def _start_task_once(
        self, kind: str, generation: int, work: Callable[[], Coroutine[Any, Any, Any]]
    ) -> asyncio.Task[Any]:
        """Return the task of this kind and generation. Start it first if there is none yet."""
        if (kind, generation) not in self._tasks:
            task = asyncio.create_task(work())
            self._tasks[kind, generation] = task
            task.add_done_callback(lambda _: self._context.notify_change())
        return self._tasks[kind, generation]

    def _cancel_tasks(self, matches: Callable[[str, int], bool]) -> None:
        """Cancel and forget the tasks for which ``matches(kind, generation)`` is true."""
        for key in [key for key in self._tasks if matches(*key)]:
            self._tasks.pop(key).cancel()

    def _report(self, text: str, reason: EventReason = EventReason.NOTICE) -> None:
        """Record an event once. Works from any thread."""
        # The job chooses the names of its files.
        text = text.encode(errors="backslashreplace").decode()
        rank = next(iter(self._context.all_ranks), 0)
        if self._context.notes.add_once(rank, reason, text):
            self._loop.call_soon_threadsafe(self._context.notify_change)


def _summarize_error(error: Exception) -> str:
    """Describe an error without temporary names, which would make each try a new event."""
    return re.sub(r"[0-9a-f]{32}|(?<=/fd/)\d+", "*", _describe_error(error))


def _describe_error(error: Exception) -> str:
    """Describe an error without the address that S3 clients add.

    It differs for each object, and each new text would be a new event.
    """
    return f"{type(error).__name__}: " + str(error).partition(': "http')[0]
