"""Write pinned snapshots to storage as a checkpoint: each agent writes its node's share, then the coordinator commits the manifest.

We never overwrite a file and write the manifest last. If the shares disagree, we commit nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import chain
from pathlib import Path

from keepstep.snapshot.format import (
    COMMITTED,
    FOLDER,
    LARGEST_MANIFEST,
    MANIFEST,
    FileEntry,
    Manifest,
    NodeShare,
    folder_name,
    is_finite,
    manifest_bytes,
    merge,
    rank_file,
    shared_file,
)
from keepstep.snapshot.layout import lay_out, partition, specs_from_json
from keepstep.snapshot.slots import open_slot
from keepstep.snapshot.tree import LeafSpec, StateError
from workers.checkpoint.catalog import record_of
from workers.checkpoint.nan_check import is_ruined, nan_bytes
from workers.checkpoint.owner import FolderOwner, check
from workers.checkpoint.storage import LocalFolder, RemoteFolder, open_folder
from workers.contract.messages import CheckpointRecord

PIECE_BYTES = 8 << 20  # bytes between two progress reports
Progress = Callable[[int, int], None]  # (bytes written, total bytes); an exception from it aborts the write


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

    The nodes split the shared arrays by size. Raises StateError (no such snapshot, storage full, already committed), OSError."""
    folder = open_folder(storage_url).child(FOLDER).child(folder_name(step, attempt, generation))
    if folder.size(MANIFEST) is not None:
        raise StateError(f"{folder.url} is committed already; KeepStep never overwrites a checkpoint")
    with ExitStack() as stack:
        slots = {rank: stack.enter_context(open_slot(shm, rank, step)) for rank in ranks}
        tree = slots[ranks[0]].shared.tree
        for rank, slot in slots.items():
            if slot.shared.tree != tree:
                raise StateError(f"step {step}: ranks {ranks[0]} and {rank} differ in state that must be the same on all ranks")
        specs = specs_from_json(tree.leaves)
        owner = partition({s.path: s.size for s in specs}, node_count)
        own_share = [s for s in specs if owner[s.path] == node_index]
        shared = {path: data for slot in slots.values() for path, data in slot.shared.arrays.items()}
        own = {str(rank): slot.own.tree for rank, slot in slots.items()}
        own_specs = {rank: specs_from_json(slot.own.tree.leaves) for rank, slot in slots.items()}
        meter = _ProgressMeter(sum(s.size for s in [*own_share, *(s for specs in own_specs.values() for s in specs)]), progress)
        files = [_write(folder, shared_file(node_index), own_share, shared, meter)] if own_share else []
        files += [_write(folder, rank_file(rank), specs, slots[rank].own.arrays, meter) for rank, specs in own_specs.items() if specs]
        nan = nan_bytes(own_share, shared) + sum(nan_bytes(specs, slots[rank].own.arrays) for rank, specs in own_specs.items())
    where = {s.path: shared_file(node_index) for s in own_share}
    return NodeShare(node_index, list(ranks), files, tree, own, where, nan)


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
    shared, own, where, files = merge(shares, world_size)
    for file in files:
        found = folder.size(file.name)
        if found != file.bytes:
            raise StateError(f"{folder.url}/{file.name} has {found} bytes, but its writer reported {file.bytes}; not committed")
    nodes = [share.ranks for share in sorted(shares, key=lambda s: s.node_index)]
    finite, ruined = is_finite(own), is_ruined(shares)
    manifest = Manifest(job_id, attempt, generation, step, world_size, nodes, started_at, now, files, shared, own, where, finite, ruined)
    data = manifest_bytes(manifest)
    if len(data) > LARGEST_MANIFEST:
        raise StateError(f"its manifest has {len(data)} bytes, the limit is {LARGEST_MANIFEST}; use fewer ranks or larger arrays")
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
    """Counts the written bytes and reports them."""

    def __init__(self, total: int, progress: Progress) -> None:
        self._total, self._progress, self._written = total, progress, 0
        progress(0, total)

    def pieces(self, data: memoryview) -> Iterator[memoryview]:
        for start in range(0, len(data), PIECE_BYTES):
            piece = data[start : start + PIECE_BYTES]
            yield piece
            self._written += len(piece)
            self._progress(self._written, self._total)


def _write(
    folder: LocalFolder | RemoteFolder, name: str, specs: Sequence[LeafSpec], arrays: dict[str, memoryview], meter: _ProgressMeter
) -> FileEntry:
    missing = [s.path for s in specs if s.path not in arrays]
    if missing:
        raise StateError(f"this node's snapshots lack {len(missing)} arrays, such as {missing[0]}")
    layout = lay_out(specs)
    # In the order of the file.
    ordered = sorted(range(len(specs)), key=lambda i: (layout.offsets[i], specs[i].size))
    body = (piece for i in ordered for piece in meter.pieces(arrays[specs[i].path]))
    size, xxh3 = folder.write(name, chain([layout.prefix], body))
    return FileEntry(name, size, xxh3)
