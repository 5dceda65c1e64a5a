"""Lets the kernels of ``torch.compile`` follow a job to a new node, so that the other nodes don't
wait while it compiles.

Ranks use PyTorch's default cache in their TMPDIR, which includes the Triton kernels. The agent
packs it into an archive in the job's storage, one for each position among the active nodes, and a
new agent unpacks it. If the user chooses another folder, nothing is copied.

Nodes cannot share one folder: PyTorch's temporary names and locks are made for one machine, and its
linker writes in place.
"""

import asyncio
import contextlib
import hashlib
import json
import platform
import stat
import tempfile
import time
import zipfile
from collections.abc import Iterable
from os import stat_result
from pathlib import Path

from keepstep.protocol.node_files import read_job_text
from keepstep.protocol.reasons import EventReason
from keepstep.state.tree import StateError
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.evidence.liveness import is_exiting
from workers.files.tree import (
    Changed,
    TickCallback,
    file_stamp,
    locate_file,
    read_unchanged,
    walk_files,
)
from workers.storage.folders import CHUNK, LocalFolder, open_folder
from workers.system.background import run_in_thread
from workers.system.processes import inodes_being_written, list_group_processes

FOLDER = "kernels"  # in the job's storage, with an archive for each position among the active nodes
MAX_BYTES = 2 << 30  # a script with ever new shapes must not fill the storage
# A compiler writes these in place, for its own CPU. PyTorch builds a missing one again.
NATIVE = (".so", ".o", ".gch", ".pch")
_CACHE_PREFIX = "torchinductor_"
# Headers are huge, and the last two are unfinished files.
_NOT_PORTABLE = ("/locks/", "/precompiled_headers/", "/.", "/tmp.")


def scan_kernel_cache(tmp: Path) -> dict[str, stat_result]:
    """Return the files of the cache. Raises OSError."""
    root = LocalFolder(tmp, tmp)
    tops = [name for name in root.folders() if name.startswith(_CACHE_PREFIX)]
    return {
        path: info
        for top in tops
        for path, info in walk_files(root, top)
        if stat.S_ISREG(info.st_mode)
    }


def is_portable(path: str) -> bool:
    """Return whether a file of the cache belongs in the archive for other nodes."""
    return not any(part in path for part in (*_NOT_PORTABLE, "/__pycache__/"))


def store_kernels(
    tmp: Path, files: dict[str, stat_result], storage_url: str, position: int, tick: TickCallback
) -> None:
    """Zip the cache's ``files``, and store them as the archive of the node at ``position``.

    ``files`` has each file's ``stat`` from the scan. A file that has changed since raises Changed.
    ``tick`` is called for each chunk, and may raise to cancel. Also raises StateError if the files
    are too large, and the errors of storage.
    """
    _check_size(info.st_size for info in files.values())
    with tempfile.TemporaryFile(dir=tmp) as packed:
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            # The node that unpacks it corrects the paths that name our ``tmp``, and skips the
            # native code if it is another type of machine.
            archive.comment = json.dumps([str(tmp), _hash_machine_type()]).encode()
            for path, info in files.items():
                archive.writestr(
                    path, b"".join(read_unchanged(LocalFolder(tmp, tmp), path, info, tick))
                )
        packed.seek(0)
        open_folder(storage_url).child(FOLDER).write(
            f"{position}.zip", iter(lambda: packed.read(CHUNK), b"")
        )


def find_kernel_archive(storage_url: str, position: int) -> str | None:
    """Return the name of the archive for the node at ``position``, or else of the first node's.

    The stages of a pipeline have different kernels, but those of the first node beat none.
    """
    folder = open_folder(storage_url).child(FOLDER)
    names = [f"{position}.zip"]
    if position != 0:
        names.append("0.zip")
    for name in names:
        if folder.size(name) is not None:
            return name
    return None


def fetch_kernels(tmp: Path, storage_url: str, name: str) -> None:
    """Fill an empty cache, completely or not at all.

    Raises BadZipFile, StateError, OSError, and the errors of storage.
    """
    with (
        tempfile.TemporaryFile(dir=tmp) as packed,
        tempfile.TemporaryDirectory(dir=tmp) as unpacked,
    ):
        packed.writelines(open_folder(storage_url).child(FOLDER).read(name))
        with zipfile.ZipFile(packed) as archive:
            _check_size(member.file_size for member in archive.infolist())
            old_tmp, machine = json.loads(archive.comment)
            can_run_native_code = machine == _hash_machine_type()
            archive.extractall(
                unpacked,
                [
                    path
                    for path in archive.namelist()
                    if can_run_native_code or not path.endswith(NATIVE)
                ],
            )
        # In these files, Triton lists the parts of a kernel with absolute paths of the old node.
        for group in Path(unpacked).rglob("__grp__*"):
            group.write_text(read_job_text(group).replace(f'"{old_tmp}/', f'"{tmp}/'))
        for top in Path(unpacked).glob(f"{_CACHE_PREFIX}*"):
            top.rename(tmp / top.name)


def _check_size(sizes: Iterable[int]) -> None:
    if sum(sizes) > MAX_BYTES:
        raise StateError(
            f"they exceed the limit of {MAX_BYTES >> 30} GB; "
            "set TORCHINDUCTOR_CACHE_DIR to a shared folder instead"
        )


def _hash_machine_type() -> str:
    """Return a hash of all that native code depends on: architecture, libc and CPU features.

    PyTorch compiles with -march=native, but its keys don't name the CPU.
    """
    cpu_info = Path("/proc/cpuinfo").read_text().splitlines()
    features = next((line for line in cpu_info if line.startswith(("flags", "Features"))), "")
    description = repr((platform.machine(), platform.libc_ver(), features))
    return hashlib.sha256(description.encode()).hexdigest()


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
            except Changed, InterruptedError:  # a file changed meanwhile, or the agent closed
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
        cached_files = scan_kernel_cache(tmp)
        # Forget the last scan. A file whose writer was killed has stopped changing too, but is not
        # finished.
        self._stamps_at_last_scan = {}
        # PyTorch would load what a killed compiler has left, and fail at every start. So native
        # code stays only if we have seen it finished, and it has not changed since.
        for path, info in cached_files.items():
            is_finished = self._finished_files.get(path) == file_stamp(info)
            if path.endswith(NATIVE) and not is_finished:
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
        archive = find_kernel_archive(url, self._position)
        if not archive:
            return
        try:
            fetch_kernels(tmp, url, archive)
        except Exception as error:
            self._report_once(
                "a node cannot get the job's compiled kernels from storage, "
                "so it compiles them again",
                error,
            )
        else:
            # An archive holds only finished files, so the next restart need not remove these.
            self._finished_files = {
                path: file_stamp(info) for path, info in scan_kernel_cache(tmp).items()
            }

    def _store_if_changed(self) -> None:
        """Store an archive of the cache, if it has changed and all its files are finished.

        A file is finished if it has not changed since the last scan, no process has it open for
        writing, and no rank has died. We first update ``_finished_files``, then store the archive.
        """
        generation = self._ranks.generation
        cached_files = scan_kernel_cache(self._context.tmp)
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
            path: stamp for path, stamp in self._stamps_at_last_scan.items() if is_portable(path)
        }
        are_all_finished = portable.items() <= self._finished_files.items()
        if portable and are_all_finished and (self._position, portable) != self._last_archive:
            store_kernels(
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
