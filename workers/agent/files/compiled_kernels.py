"""Lets the kernels of ``torch.compile`` follow a job to a new node, so that the other nodes don't
wait while it compiles.

Ranks use PyTorch's default cache on their own node. The agent copies it to the job's storage, and a
new agent gets it from there. A user who chooses another folder leaves that cache empty, and then
nothing is copied.

Nodes cannot share one folder: PyTorch's temporary names and locks are made for one machine, and its
linker writes in place.

A file's *stamp* is its inode, size and mtime. A node's *position* is its place among the active
nodes, and each position has its own archive in storage.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from keepstep.protocol.reasons import EventReason
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.evidence.out_of_memory import is_exiting
from workers.files import kernel_cache
from workers.files.tree import Changed, file_stamp, locate_file
from workers.storage.folders import LocalFolder
from workers.system.background import run_in_thread
from workers.system.processes import inodes_being_written, list_group_processes

SCAN_S = 5.0
PAUSE_FACTOR = 20  # we pause this many times as long as the last copy took, if the cache is large
FETCH_TIMEOUT_S = 20.0  # then the ranks start without the kernels
FileStamps = dict[str, tuple[int, int, int]]


class CompiledKernels:
    """Stores a node's compiled kernels, and prepares their cache before ranks start."""

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        self._context = context
        self._ranks = ranks
        self._closed = False
        self._stamps_at_last_scan: FileStamps = {}
        self._finished_files: FileStamps = {}  # files whose writer has certainly finished
        # The node's position and the files, when we last stored an archive.
        self._last_archive: tuple[int, FileStamps] | None = None
        self._prepared_generation = -1

    async def prepare(self, generation: int) -> None:
        """Get the cache ready for ranks that are about to start.

        It only saves time, so no failure keeps them from starting.
        """
        if generation <= self._prepared_generation:
            return
        self._prepared_generation = generation
        has_job_run_before = generation > 0 or self._context.spec.attempt > 1
        if has_job_run_before:
            # Storage libraries raise many types of errors. We need not report a storage outage
            # here, because the job's checkpoints run into it too and report it.
            with contextlib.suppress(Exception):
                await run_in_thread(self._prepare_cache, limit_s=FETCH_TIMEOUT_S)

    async def store_until_closed(self) -> None:
        """Copy the cache to storage whenever it has changed and come to rest."""
        took_s = 0.0
        while not self._closed:
            # After a slow copy, pause longer, so that copying takes only a small share of the time.
            await asyncio.sleep(max(SCAN_S, PAUSE_FACTOR * took_s))
            began = time.monotonic()
            try:
                if self._are_all_ranks_running():
                    await run_in_thread(self._store_if_changed)
            except (Changed, InterruptedError):  # a file changed meanwhile, or the agent closed
                pass
            except Exception as error:
                self._report_once(
                    "a node cannot copy its compiled kernels to storage, "
                    "so a new node may compile them again",
                    error,
                )
            took_s = time.monotonic() - began

    def close(self) -> None:
        self._closed = True

    @property
    def _position(self) -> int:
        return self._context.spec.positions[self._context.index]

    def _are_all_ranks_running(self) -> bool:
        reports = self._ranks.reports()
        return bool(reports) and all(report.ended_at is None for report in reports)

    def _prepare_cache(self) -> None:
        """Remove native code that may be half-written. On a new node, fetch the job's kernels."""
        tmp = self._context.tmp
        cached_files = kernel_cache.scan_kernel_cache(tmp)
        # Forget the last scan. A file whose writer was killed has stopped changing too, but is not
        # finished.
        self._stamps_at_last_scan = {}
        # PyTorch would load what a killed compiler has left, and fail at every start. So native
        # code stays only if we have seen it finished, and it has not changed since.
        for path, info in cached_files.items():
            is_finished = self._finished_files.get(path) == file_stamp(info)
            if path.endswith(kernel_cache.NATIVE) and not is_finished:
                folder, name = locate_file(LocalFolder(tmp, tmp), path)
                folder.remove(name)
        # Without reports, this agent has not launched any ranks yet.
        is_new_node = not cached_files and not self._ranks.reports()
        if is_new_node:
            self._fetch_archive()

    def _fetch_archive(self) -> None:
        """Fill the empty cache from storage, if the job has stored kernels there."""
        tmp = self._context.tmp
        url = self._context.spec.storage_url
        archive = kernel_cache.find_kernel_archive(url, self._position)
        if not archive:
            return
        try:
            kernel_cache.fetch_kernels(tmp, url, archive)
        except Exception as error:
            self._report_once(
                "a node cannot get the job's compiled kernels from storage, "
                "so it compiles them again",
                error,
            )
        else:
            # An archive holds only finished files, so the next restart need not remove these.
            self._finished_files = {
                path: file_stamp(info) for path, info in kernel_cache.scan_kernel_cache(tmp).items()
            }

    def _store_if_changed(self) -> None:
        """Store an archive of the cache, if it has changed and all its files are finished.

        A file is finished if it has not changed since the last scan, no process has it open for
        writing, and no rank has died. We first update ``_finished_files``, then store the archive.
        """
        generation = self._ranks.generation
        cached_files = kernel_cache.scan_kernel_cache(self._context.tmp)
        previous_stamps = self._stamps_at_last_scan
        self._stamps_at_last_scan = {path: file_stamp(info) for path, info in cached_files.items()}
        unchanged = {
            path: stamp
            for path, stamp in self._stamps_at_last_scan.items()
            if previous_stamps.get(path) == stamp
        }
        may_be_finished_now = unchanged.items() - self._finished_files.items()
        if may_be_finished_now:
            open_inodes = inodes_being_written(list_group_processes(self._context.spec.job_id))
            # A killed writer has closed its file too, without finishing it. So check that the ranks
            # are still alive after we have listed the open files.
            if not self._are_all_ranks_running() or self._ranks.generation != generation:
                return
            # A rank may be dying although its launcher has not reported that yet.
            if any(map(is_exiting, self._ranks.pids().values())):
                return
            self._finished_files |= {
                path: stamp
                for path, stamp in unchanged.items()
                if cached_files[path].st_ino not in open_inodes
            }
        # The archive leaves out what is of no use on another node, such as locks.
        portable = {
            path: stamp
            for path, stamp in self._stamps_at_last_scan.items()
            if kernel_cache.is_portable(path)
        }
        are_all_finished = portable.items() <= self._finished_files.items()
        if portable and are_all_finished and (self._position, portable) != self._last_archive:
            kernel_cache.store_kernels(
                self._context.tmp,
                {path: cached_files[path] for path in portable},
                self._context.spec.storage_url,
                self._position,
                self._raise_if_closed,
            )
            self._last_archive = self._position, portable

    def _raise_if_closed(self) -> None:
        if self._closed:
            raise InterruptedError("the agent is closed")

    def _report_once(self, what: str, error: Exception) -> None:
        """Record an event, unless an earlier one begins with ``what``.

        We compare only that prefix, because the text of the error may differ each time.
        """
        if not any(text.startswith(what) for _, _, text in self._context.notes):
            # Every note needs a rank. This one concerns the whole node, so use the first.
            rank = next(iter(self._context.all_ranks), 0)
            self._context.notes.add(
                rank, EventReason.NOTICE, f"{what}: {type(error).__name__}: {error}"
            )
