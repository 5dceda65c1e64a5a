"""Lets the kernels of ``torch.compile`` follow a job to a new node, so that the other nodes don't
wait while it compiles.

Ranks use PyTorch's default cache on their own node. The agent copies it to the job's storage, and a
new agent gets it from there. A user who chooses another folder leaves that cache empty, and then
nothing is copied.

Nodes cannot share one folder: PyTorch's temporary names and locks are made for one machine, and its
linker writes in place.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from keepstep.reasons import EventReason
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.evidence.out_of_memory import is_exiting
from workers.files import kernel_cache
from workers.files.tree import Changed, file_stamp, locate_file
from workers.storage.folders import LocalFolder
from workers.system.background import run_in_thread
from workers.system.processes import inodes_being_written, list_group_processes

SCAN_S = 5.0
REST_FACTOR = 20  # a large or ever growing cache gets at most this fraction of the time
FETCH_S = 20.0  # then the ranks start without the kernels
FileStamps = dict[str, tuple[int, int, int]]


class CompiledKernels:
    """Stores a node's compiled kernels, and prepares their cache before ranks start."""

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        self._context = context
        self._ranks = ranks
        self._closed = False
        self._seen: FileStamps = {}  # at the last scan
        self._whole: FileStamps = {}  # files whose writer has certainly finished
        # Position and content of the last archive.
        self._stored: tuple[int, FileStamps] | None = None
        self._prepared = -1  # generation

    async def prepare(self, generation: int) -> None:
        """Get the cache ready for ranks that are about to start.

        It only saves time, so no failure keeps them from starting.
        """
        if generation > self._prepared:
            self._prepared = generation
            if generation > 0 or self._context.spec.attempt > 1:
                # Storage libraries raise many types, and checkpoints report an outage.
                with contextlib.suppress(Exception):
                    await run_in_thread(self._prepare, limit_s=FETCH_S)

    async def keep(self) -> None:
        """Copy the cache to storage whenever it has changed and come to rest."""
        took = 0.0
        while not self._closed:
            await asyncio.sleep(max(SCAN_S, REST_FACTOR * took))
            began = time.monotonic()
            try:
                if self._all_run():
                    await run_in_thread(self._store)
            except (Changed, InterruptedError):
                pass
            except Exception as error:
                self._say(
                    "a node cannot copy its compiled kernels to storage, "
                    "so a new node may compile them again",
                    error,
                )
            took = time.monotonic() - began

    def close(self) -> None:
        self._closed = True

    @property
    def _position(self) -> int:
        return self._context.spec.positions[self._context.index]

    def _all_run(self) -> bool:
        reports = self._ranks.reports()
        return bool(reports) and all(report.ended_at is None for report in reports)

    def _prepare(self) -> None:
        tmp = self._context.tmp
        url = self._context.spec.storage_url
        found = kernel_cache.scan_kernel_cache(tmp)
        self._seen = {}
        # PyTorch would load what a killed compiler has left, and fail at every start.
        for path, info in found.items():
            if path.endswith(kernel_cache.NATIVE) and self._whole.get(path) != file_stamp(info):
                folder, name = locate_file(LocalFolder(tmp, tmp), path)
                folder.remove(name)
        if (
            not found
            and not self._ranks.reports()
            and (archive := kernel_cache.find_kernel_archive(url, self._position))
        ):
            try:
                kernel_cache.fetch_kernels(tmp, url, archive)
            except Exception as error:
                self._say(
                    "a node cannot get the job's compiled kernels from storage, "
                    "so it compiles them again",
                    error,
                )
            else:
                self._whole = {
                    path: file_stamp(info)
                    for path, info in kernel_cache.scan_kernel_cache(tmp).items()
                }

    def _store(self) -> None:
        ranks = self._ranks
        generation = self._ranks.generation
        found = kernel_cache.scan_kernel_cache(self._context.tmp)
        before = self._seen
        self._seen = {path: file_stamp(info) for path, info in found.items()}
        resting = {path: now for path, now in self._seen.items() if before.get(path) == now}
        if resting.items() - self._whole.items():
            writing = inodes_being_written(list_group_processes(self._context.spec.job_id))
            # A killed writer has closed its file too.
            if not self._all_run() or ranks.generation != generation:
                return
            # Its launcher has not reported that yet.
            if any(map(is_exiting, ranks.pids().values())):
                return
            self._whole |= {
                path: now for path, now in resting.items() if found[path].st_ino not in writing
            }
        wanted = {path: now for path, now in self._seen.items() if kernel_cache.is_portable(path)}
        if (
            wanted
            and wanted.items() <= self._whole.items()
            and (self._position, wanted) != self._stored
        ):
            kernel_cache.store_kernels(
                self._context.tmp,
                {path: found[path] for path in wanted},
                self._context.spec.storage_url,
                self._position,
                self._tick,
            )
            self._stored = self._position, wanted

    def _tick(self) -> None:
        if self._closed:
            raise InterruptedError("the agent is closed")

    def _say(self, what: str, error: Exception) -> None:
        """Record an event once. The text of an error may differ each time."""
        if not any(text.startswith(what) for _, _, text in self._context.notes):
            rank = next(iter(self._context.all_ranks), 0)
            self._context.notes.add(
                rank, EventReason.RECORD_INCOMPLETE, f"{what}: {type(error).__name__}: {error}"
            )
