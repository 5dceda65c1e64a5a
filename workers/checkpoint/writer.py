"""Write pinned snapshots to storage as a checkpoint: each agent writes its node's share, then the
coordinator commits the manifest.

We never overwrite a checkpoint, and write the manifest last. If the shares disagree, we commit
nothing. Frozen arrays go into files of their own, unless storage has them already: see
``frozen_files``.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import xxhash

from keepstep.protocol.replicas import read_digests
from keepstep.snapshot.formats.checkpoint_format import (
    COMMITTED,
    FOLDER,
    FORMAT,
    FROZEN,
    MANIFEST,
    USUAL_FORMAT,
    CheckpointManifest,
    FileEntry,
    NodeShare,
    SavedTree,
    allows_elastic,
    encode_manifest,
    folder_name,
    frozen_file,
    is_finite,
    is_frozen,
    merge_shares,
    rank_file,
    shared_file,
)
from keepstep.snapshot.formats.file_index import FilePlan, RunningChecksums, plan_file
from keepstep.snapshot.formats.layout import partition_by_size, specs_from_json
from keepstep.snapshot.formats.slots import SectionKind
from keepstep.state.saved_stages import REPLICA, STAGES
from keepstep.state.tree import LeafSpec, StateError, safetensors_type
from workers.checkpoint.catalog import build_checkpoint_record
from workers.checkpoint.frozen_files import FrozenFiles
from workers.checkpoint.pinned_snapshots import (
    PIECE_BYTES,
    PinnedPart,
    UnusableSnapshot,
    open_pinned,
)
from workers.contract.messages import CheckpointRecord
from workers.storage.folders import LocalFolder, RemoteFolder, open_folder
from workers.storage.owner import FolderOwner, check_ownership
from workers.system.background import start_thread

SAMPLE_BYTES = 16_384  # of each array; an update with NaN gradients fills whole arrays
RUINED_SHARE = 0.1  # of all bytes; smaller arrays may use NaN for "no value yet"
# Element type -> bytes, and the bits of infinity. Without the sign, all larger patterns are NaN.
_INFINITY = {
    "F64": (8, 0x7FF << 52),
    "F32": (4, 0xFF << 23),
    "F16": (2, 0x1F << 10),
    "BF16": (2, 0xFF << 7),
}


MOST_SHARED_FILES = 64  # every node of a restart opens all of them
MOST_THREADS = 8  # files that a node writes at once
# Of a file's arrays; less is not worth a file of its own.
MIN_FROZEN_BYTES = 8 << 20
MIN_FROZEN_SHARE = 0.1
# (bytes written, total bytes); an exception from it aborts the write.
ProgressCallback = Callable[[int, int], None]


@dataclass(frozen=True)
class _PlannedFile:
    """A file to write.

    ``holders``: the slot of each array, by path. ``frozen``: the paths that go into a frozen file
    instead.
    """

    name: str
    specs: Sequence[LeafSpec]
    frozen: frozenset[str]
    tied: Mapping[str, str]
    tree: SavedTree | None
    holders: Mapping[str, PinnedPart]

    @property
    def stage_specs(self) -> list[LeafSpec]:
        """The arrays of the current stage. NaN in an earlier trial does not ruin it."""
        return [spec for spec in self.specs if STAGES not in spec.path]

    def nan_bytes(self) -> int:
        return nan_bytes(
            self.stage_specs,
            {spec.path: self.holders[spec.path].slot.arrays[spec.path] for spec in self.specs},
        )


def write_share(
    shm: Path,
    storage_url: str,
    step: int,
    attempt: int,
    generation: int,
    node_index: int,
    node_count: int,
    ranks: Sequence[int],
    progress: ProgressCallback = lambda written, total: None,
    is_base: bool = False,
) -> NodeShare:
    """Write this node's share of the checkpoint of ``step``.

    The slots of its ``ranks`` must be pinned at that step. Raises UnusableSnapshot, StateError
    (storage full, already committed), OSError.
    """
    folder = (
        open_folder(storage_url)
        .child(FOLDER)
        .child(folder_name(step, attempt, generation, is_base))
    )
    if folder.size(MANIFEST) is not None:
        raise StateError(
            f"{folder.url} is committed already; KeepStep never overwrites a checkpoint"
        )
    with open_pinned(shm, ranks, step) as slots:
        shared = [slots[rank][SectionKind.SHARED] for rank in ranks]
        own = [slots[rank][SectionKind.OWN] for rank in ranks]
        tree = shared[0].slot.tree
        tied = {path: first for part in shared for path, first in part.slot.tied.items()}
        for rank, part in zip(ranks, shared, strict=True):
            if part.slot.tree != tree:
                raise StateError(
                    f"step {step}: ranks {ranks[0]} and {rank} differ in state that must be the "
                    "same on all ranks"
                )
        listed = {path for part in own for path in part.slot.frozen}
        files = _shared_files(shared, tied, listed, node_index, node_count)
        files += [_plan_rank_file(rank, part) for rank, part in zip(ranks, own, strict=True)]
        entries = _write_all(folder, FrozenFiles(folder.url), files, node_index, progress)
        nan = sum(file.nan_bytes() for file in files)
        trees = [part.slot.tree for part in own]
        replica = xxhash.xxh3_64_hexdigest(b"".join(part.slot.sums for part in shared))
    agreed = xxhash.xxh3_64_hexdigest(json.dumps([vars(tree), sorted(tied.items())]).encode())
    digested = all(
        any((d.generation, d.step) == (generation, step) for d in read_digests(shm, rank))
        for rank in ranks
    )
    is_separate = any(REPLICA in json.dumps(each.skeleton) for each in trees)  # in any stage
    return NodeShare(
        node_index,
        node_count,
        list(ranks),
        entries,
        agreed,
        finite=is_finite(trees),
        elastic=allows_elastic(trees),
        nan_bytes=nan,
        replica_xxh3=replica,
        has_digests=digested,
        format=FORMAT if is_separate else USUAL_FORMAT,
        stage_bytes=sum(spec.size for file in files for spec in file.stage_specs),
    )


def _plan_rank_file(rank: int, part: PinnedPart) -> _PlannedFile:
    slot = part.slot
    specs = _list_stored_leaves(slot.tree, slot.tied)
    return _plan_file(rank_file(rank), specs, slot.tied, slot.frozen, slot.tree, [part])


def _shared_files(
    parts: Sequence[PinnedPart],
    tied: Mapping[str, str],
    listed: Set[str],
    node_index: int,
    node_count: int,
) -> list[_PlannedFile]:
    """The first nodes split the shared arrays by size. Node 0 also writes their description."""
    tree = parts[0].slot.tree
    specs = _list_stored_leaves(tree, tied)
    owner = partition_by_size(
        {spec.path: spec.size for spec in specs}, min(node_count, MOST_SHARED_FILES)
    )
    node_specs = [spec for spec in specs if owner[spec.path] == node_index]
    if node_index != 0 and not node_specs:
        return []
    description = tree if node_index == 0 else None
    return [_plan_file(shared_file(node_index), node_specs, tied, listed, description, parts)]


def _list_stored_leaves(tree: SavedTree, tied: Mapping[str, str]) -> list[LeafSpec]:
    return [spec for spec in specs_from_json(tree.leaves) if spec.path not in tied]


def _plan_file(
    name: str,
    specs: Sequence[LeafSpec],
    tied: Mapping[str, str],
    listed: Set[str],
    tree: SavedTree | None,
    parts: Sequence[PinnedPart],
) -> _PlannedFile:
    """``listed``: the paths that the snapshots list as frozen."""
    holders = {path: part for part in parts for path in part.extents}
    missing = [spec.path for spec in specs if spec.path not in holders]
    if missing:
        raise StateError(f"this node's snapshots lack {len(missing)} arrays, such as {missing[0]}")
    frozen = {spec.path: spec.size for spec in specs if spec.path in listed}
    total_bytes = sum(spec.size for spec in specs)
    pays = sum(frozen.values()) >= max(MIN_FROZEN_BYTES, MIN_FROZEN_SHARE * total_bytes)
    return _PlannedFile(name, specs, frozenset(frozen if pays else ()), tied, tree, holders)


def commit_checkpoint(
    storage_url: str,
    job_id: str,
    attempt: int,
    generation: int,
    step: int,
    world_size: int,
    shares: Sequence[NodeShare],
    started_at: float,
    now: float,
    is_base: bool = False,
    *,
    wanted: Callable[[], bool] = lambda: True,
) -> CheckpointRecord:
    """Write the manifest, which makes the checkpoint valid.

    Times are Unix seconds. ``wanted`` is called last, because storage may be slow. Raises
    StateError if the shares are incomplete, Fenced if a later generation owns the folder,
    WriteAbandonedError, OSError.
    """
    root = open_folder(storage_url).child(FOLDER)
    folder = root.child(folder_name(step, attempt, generation, is_base))
    nodes, files = merge_shares(shares, world_size)
    if _mixes_replicas(shares):
        raise UnusableSnapshot(
            "the nodes' replicas differ, and a checkpoint would mix them. "
            "The previous checkpoint is intact"
        )
    _check_file_sizes(root, folder, files)
    manifest = CheckpointManifest(
        job_id,
        attempt,
        generation,
        step,
        world_size,
        nodes,
        started_at,
        now,
        files,
        finite=all(share.finite for share in shares),
        ruined=is_ruined(shares),
        elastic=all(share.elastic for share in shares),
        format=max(share.format for share in shares),
    )
    data = encode_manifest(manifest)
    check_ownership(storage_url, FolderOwner(job_id, attempt, generation))
    if not wanted():
        raise WriteAbandonedError(
            f"generation {generation} ended before the commit, or the write was abandoned"
        )
    size, _ = folder.write(MANIFEST, [data])
    with suppress(Exception):  # the checkpoint is valid anyway; the next commit tries again
        if root.size(COMMITTED) is None:
            root.write(COMMITTED, [])
    return build_checkpoint_record(manifest, folder.url, size)


def _check_file_sizes(
    root: LocalFolder | RemoteFolder, folder: LocalFolder | RemoteFolder, files: Sequence[FileEntry]
) -> None:
    """Raise StateError unless storage has each file with the size that its writer reported."""
    places = [folder]
    if any(is_frozen(file.name) for file in files):
        places.append(root.child(FROZEN))
    sizes = {file.name: file.size for place in places for file in place.files()}
    for file in files:
        size = sizes.get(file.name)
        if size != file.bytes:
            url = root.child(FROZEN).url if is_frozen(file.name) else folder.url
            raise StateError(
                f"{url}/{file.name} has {size} bytes, but its writer reported {file.bytes}; "
                "not committed"
            )


def _mixes_replicas(shares: Sequence[NodeShare]) -> bool:
    """Compare an ordinary snapshot by its blocks.

    Digests are better: they cover each rank, and leave out stages that have ended.
    """
    comparable = {
        share.replica_xxh3 for share in shares if len(share.ranks) == len(shares[0].ranks)
    }
    return len(comparable) > 1 and not all(share.has_digests for share in shares)


class WriteAbandonedError(StateError):
    """The checkpoint is no longer needed."""


class _ProgressMeter:
    """Counts the bytes that all threads have written, and reports them.

    After ``failure`` is set, it stops every thread.
    """

    def __init__(self, total: int, progress: ProgressCallback) -> None:
        self._total = total
        self._progress = progress
        self._written = 0
        self._lock = threading.Lock()
        self.failure: BaseException | None = None
        progress(0, total)

    def add(self, count: int) -> None:
        with self._lock:
            if self.failure is not None:
                raise WriteAbandonedError("another file of this share could not be written")
            self._written += count
            self._progress(self._written, self._total)

    @contextmanager
    def reading(self) -> Iterator[Callable[[int], None]]:
        """Show a pass that only reads as progress, so that it does not look like a stall.

        Then take it back.
        """
        counts: list[int] = []

        def add(count: int) -> None:
            counts.append(count)
            self.add(count)

        try:
            yield add
        finally:
            with self._lock:
                self._written -= sum(counts)


def _write_all(
    folder: LocalFolder | RemoteFolder,
    frozen: FrozenFiles,
    files: Sequence[_PlannedFile],
    node_index: int,
    progress: ProgressCallback,
) -> list[FileEntry]:
    total = sum(spec.size for file in files for spec in file.specs)
    meter = _ProgressMeter(total, progress)
    if total <= PIECE_BYTES:
        return [
            entry for file in files for entry in _write(folder, frozen, file, node_index, meter)
        ]

    places = threading.Semaphore(MOST_THREADS)

    def write(file: _PlannedFile) -> list[FileEntry]:
        try:
            with places:
                return _write(folder, frozen, file, node_index, meter)
        except Exception as error:
            meter.failure = meter.failure or error
            return []

    writes = [start_thread(write, file) for file in files]
    entries = [entry for call in writes for entry in call.result()]
    if meter.failure is not None:
        raise meter.failure
    return entries


def _write(
    folder: LocalFolder | RemoteFolder,
    frozen: FrozenFiles,
    file: _PlannedFile,
    node_index: int,
    meter: _ProgressMeter,
) -> list[FileEntry]:
    """Write a file, and then its frozen file unless storage has a valid one.

    ``remove_unneeded`` relies on this order.
    """
    changing = [spec for spec in file.specs if spec.path not in file.frozen]
    kept = _FileContent(
        plan_file([spec for spec in file.specs if spec.path in file.frozen], file.tied, None),
        file.holders,
    )
    others = [kept.as_frozen(node_index, meter)] if file.frozen else []
    main = _FileContent(
        plan_file(changing, file.tied, file.tree, [other.name for other in others]), file.holders
    )
    entry = main.entry(file.name, *folder.write(file.name, main.chunks(meter.add)), node_index)
    for other in others:
        try:
            with meter.reading() as report:
                frozen.check(other, report)
        except (StateError, OSError):
            frozen.folder.write(other.name, kept.chunks(meter.add))
        else:
            meter.add(sum(spec.size for spec in kept.plan.specs))
    return [entry, *others]


class _FileContent:
    """The bytes of a file, straight from the slots."""

    def __init__(self, plan: FilePlan, holders: Mapping[str, PinnedPart]) -> None:
        self.plan = plan
        self._holders = holders
        self._index = b""

    def chunks(self, report: Callable[[int], None]) -> Iterator[bytes | memoryview]:
        running = RunningChecksums()
        running.add(self.plan.prefix)
        yield self.plan.prefix
        for spec in self.plan.specs:
            for piece in self._holders[spec.path].pieces(spec.path):
                running.add(piece)
                yield piece
                report(len(piece))
        self._index = running.sums() + self.plan.text
        yield self._index

    def entry(self, name: str, size: int, xxh3: str, node_index: int) -> FileEntry:
        """Return the file's entry for the manifest. Call it after the last chunk."""
        return FileEntry(
            name, size, xxh3, node_index, len(self._index), xxhash.xxh3_64_hexdigest(self._index)
        )

    def as_frozen(self, node_index: int, meter: _ProgressMeter) -> FileEntry:
        """Name the file by its content, without writing it."""
        digest = xxhash.xxh3_64()
        size = 0
        with meter.reading() as report:
            for chunk in self.chunks(report):
                digest.update(chunk)
                size += len(chunk)
        return self.entry(
            frozen_file(digest.hexdigest(), xxhash.xxh3_64_hexdigest(self._index)),
            size,
            digest.hexdigest(),
            node_index,
        )


def nan_bytes(specs: Iterable[LeafSpec], arrays: Mapping[str, memoryview]) -> int:
    """Return the total size in bytes of the arrays that have a NaN near their start."""
    floats = ((spec, _INFINITY.get(safetensors_type(spec) or "")) for spec in specs)
    return sum(spec.size for spec, bits in floats if bits and _has_nan(arrays[spec.path], *bits))


def _has_nan(data: memoryview, width: int, infinity: int) -> bool:
    bits = np.frombuffer(data[:SAMPLE_BYTES], f"<u{width}")
    sign_bit = 1 << (8 * width - 1)
    magnitudes = bits & (sign_bit - 1)
    return bool((magnitudes > infinity).any())


def is_ruined(shares: Sequence[NodeShare]) -> bool:
    """Return whether arrays with NaN make up a notable part of a checkpoint's current stage.

    A retry must not continue from such a state. Metrics cannot prove that: one may be NaN or
    infinite on purpose, and a script may raise an error before it reports a NaN loss."""
    stage_bytes = sum(share.stage_bytes for share in shares)
    return sum(share.nan_bytes for share in shares) > RUINED_SHARE * stage_bytes
