"""Write pinned snapshots to storage as a checkpoint: each agent writes its node's share, then the coordinator commits the manifest.

We never overwrite a file and write the manifest last. If the shares disagree, we commit nothing.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import xxhash

from keepstep.snapshot.file_index import FilePlan, RunningSums, plan_file
from keepstep.snapshot.format import (
    COMMITTED,
    FOLDER,
    MANIFEST,
    FileEntry,
    Manifest,
    NodeShare,
    SavedTree,
    allows_elastic,
    folder_name,
    is_finite,
    manifest_bytes,
    merge,
    rank_file,
    shared_file,
)
from keepstep.snapshot.layout import partition, specs_from_json
from keepstep.snapshot.slots import Part
from keepstep.snapshot.tree import LeafSpec, StateError
from workers.checkpoint.catalog import record_of
from workers.checkpoint.nan_check import is_ruined, nan_bytes
from workers.checkpoint.owner import FolderOwner, check
from workers.checkpoint.pinned import PIECE_BYTES, PinnedPart, open_pinned
from workers.checkpoint.storage import LocalFolder, RemoteFolder, open_folder
from workers.contract.messages import CheckpointRecord
from workers.system.background import start_thread

MOST_SHARED_FILES = 64  # every node of a restart opens all of them
MOST_THREADS = 8  # files that a node writes at once
Progress = Callable[[int, int], None]  # (bytes written, total bytes); an exception from it aborts the write


@dataclass(frozen=True)
class _File:
    """A file to write. ``holders``: the slot of each array, by path."""

    name: str
    plan: FilePlan
    holders: Mapping[str, PinnedPart]

    def nan_bytes(self) -> int:
        return nan_bytes(self.plan.specs, {spec.path: self.holders[spec.path].slot.arrays[spec.path] for spec in self.plan.specs})


def write_share(
    shm: Path,
    storage_url: str,
    step: int,
    attempt: int,
    generation: int,
    node_index: int,
    node_count: int,
    ranks: Sequence[int],
    progress: Progress = lambda written, total: None,
) -> NodeShare:
    """Write this node's share of the checkpoint of ``step``. The slots of its ``ranks`` must be pinned at that step.

    Raises UnusableSnapshot, StateError (storage full, already committed), OSError."""
    folder = open_folder(storage_url).child(FOLDER).child(folder_name(step, attempt, generation))
    if folder.size(MANIFEST) is not None:
        raise StateError(f"{folder.url} is committed already; KeepStep never overwrites a checkpoint")
    with open_pinned(shm, ranks, step) as slots:
        shared, own = ([slots[rank][part] for rank in ranks] for part in (Part.SHARED, Part.OWN))
        tree, tied = shared[0].slot.tree, {path: first for part in shared for path, first in part.slot.tied.items()}
        for rank, part in zip(ranks, shared, strict=True):
            if part.slot.tree != tree:
                raise StateError(f"step {step}: ranks {ranks[0]} and {rank} differ in state that must be the same on all ranks")
        files = _shared_files(shared, tied, node_index, node_count)
        for rank, part in zip(ranks, own, strict=True):
            files.append(_file(rank_file(rank), _stored(part.slot.tree, part.slot.tied), part.slot.tied, part.slot.tree, [part]))
        entries = _write_all(folder, files, node_index, progress)
        nan, trees = sum(file.nan_bytes() for file in files), [part.slot.tree for part in own]
    agreed = xxhash.xxh3_64_hexdigest(json.dumps([vars(tree), sorted(tied.items())]).encode())
    return NodeShare(node_index, node_count, list(ranks), entries, agreed, is_finite(trees), allows_elastic(trees), nan)


def _shared_files(parts: Sequence[PinnedPart], tied: Mapping[str, str], node_index: int, node_count: int) -> list[_File]:
    """The first nodes split the shared arrays by size. Node 0 also writes their description."""
    tree = parts[0].slot.tree
    specs = _stored(tree, tied)
    owner = partition({spec.path: spec.size for spec in specs}, min(node_count, MOST_SHARED_FILES))
    mine = [spec for spec in specs if owner[spec.path] == node_index]
    return [_file(shared_file(node_index), mine, tied, None if node_index else tree, parts)] if mine or not node_index else []


def _stored(tree: SavedTree, tied: Mapping[str, str]) -> list[LeafSpec]:
    return [spec for spec in specs_from_json(tree.leaves) if spec.path not in tied]


def _file(name: str, specs: Sequence[LeafSpec], tied: Mapping[str, str], tree: SavedTree | None, parts: Sequence[PinnedPart]) -> _File:
    holders = {path: part for part in parts for path in part.extents}
    if missing := [spec.path for spec in specs if spec.path not in holders]:
        raise StateError(f"this node's snapshots lack {len(missing)} arrays, such as {missing[0]}")
    return _File(name, plan_file(specs, tied, tree), holders)


def commit(
    storage_url: str,
    job_id: str,
    attempt: int,
    generation: int,
    step: int,
    world_size: int,
    shares: Sequence[NodeShare],
    started_at: float,
    now: float,
    *,
    wanted: Callable[[], bool] = lambda: True,
) -> CheckpointRecord:
    """Write the manifest, which makes the checkpoint valid. Times are Unix seconds. ``wanted`` is called last, because storage may be slow.

    Raises StateError if the shares are incomplete, Fenced if a later generation owns the folder, Abandoned, OSError."""
    root = open_folder(storage_url).child(FOLDER)
    folder = root.child(folder_name(step, attempt, generation))
    nodes, files = merge(shares, world_size)
    sizes = {file.name: file.size for file in folder.files()}
    for file in files:
        if (found := sizes.get(file.name)) != file.bytes:
            raise StateError(f"{folder.url}/{file.name} has {found} bytes, but its writer reported {file.bytes}; not committed")
    facts = (all(share.finite for share in shares), is_ruined(shares), all(share.elastic for share in shares))
    manifest = Manifest(job_id, attempt, generation, step, world_size, nodes, started_at, now, files, *facts)
    data = manifest_bytes(manifest)
    check(storage_url, FolderOwner(job_id, attempt, generation))
    if not wanted():
        raise Abandoned(f"generation {generation} ended before the commit, or the write was abandoned")
    size, _ = folder.write(MANIFEST, [data])
    with suppress(Exception):  # the checkpoint is valid anyway; the next commit tries again
        if root.size(COMMITTED) is None:
            root.write(COMMITTED, [])
    return record_of(manifest, folder.url, size)


class Abandoned(StateError):
    """The checkpoint is no longer needed."""


class _ProgressMeter:
    """Counts the bytes that all threads have written, and reports them. After ``failure`` is set, it stops every thread."""

    def __init__(self, total: int, progress: Progress) -> None:
        self._total, self._progress, self._written, self._lock = total, progress, 0, threading.Lock()
        self.failure: BaseException | None = None
        progress(0, total)

    def add(self, count: int) -> None:
        with self._lock:
            if self.failure is not None:
                raise Abandoned("another file of this share could not be written")
            self._written += count
            self._progress(self._written, self._total)


def _write_all(folder: LocalFolder | RemoteFolder, files: Sequence[_File], node_index: int, progress: Progress) -> list[FileEntry]:
    total = sum(spec.size for file in files for spec in file.plan.specs)
    meter = _ProgressMeter(total, progress)
    if total <= PIECE_BYTES:
        return [_write(folder, file, node_index, meter) for file in files]

    places = threading.Semaphore(MOST_THREADS)

    def write(file: _File) -> FileEntry | None:
        try:
            with places:
                return _write(folder, file, node_index, meter)
        except Exception as error:
            meter.failure = meter.failure or error
            return None

    writes = [start_thread(write, file) for file in files]
    entries = [entry for call in writes if (entry := call.result()) is not None]
    if meter.failure is not None:
        raise meter.failure
    return entries


def _write(folder: LocalFolder | RemoteFolder, file: _File, node_index: int, meter: _ProgressMeter) -> FileEntry:
    plan, running = file.plan, RunningSums()

    def chunks() -> Iterator[bytes | memoryview]:
        running.add(plan.prefix)
        yield plan.prefix
        for spec in plan.specs:
            for piece in file.holders[spec.path].pieces(spec.path):
                running.add(piece)
                yield piece
                meter.add(len(piece))
        yield running.sums() + plan.text

    size, xxh3 = folder.write(file.name, chunks())
    index = running.sums() + plan.text
    return FileEntry(file.name, size, xxh3, node_index, len(index), xxhash.xxh3_64_hexdigest(index))
