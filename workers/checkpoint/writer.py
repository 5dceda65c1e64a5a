"""Write pinned snapshots to storage as a checkpoint: each agent writes its node's share, then the
coordinator commits the manifest.

We never overwrite a checkpoint, and write the manifest last. If the shares disagree, we commit
nothing. Frozen arrays go into files of their own, unless storage has them already: see
``frozen_files``.

A snapshot has two parts. The shared part is the rank's portion of the replica, the state that is
equal on all ranks. The own part is rank-local. A tree describes a part's structure. Frozen arrays
never change, and a tied array shares its memory with another one. A stage is one of several
trainings in a job.
"""

import json
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import xxhash

from keepstep.protocol.verification import read_digests
from keepstep.snapshot.checkpoint_format import (
    COMMITTED,
    FOLDER,
    FORMAT,
    FROZEN,
    MANIFEST,
    USUAL_FORMAT,
    CheckpointManifest,
    FileEntry,
    FilePlan,
    NodeShare,
    RunningChecksums,
    SavedTree,
    allows_elastic,
    encode_manifest,
    find_shard_offsets,
    folder_name,
    frozen_file,
    is_finite,
    is_frozen,
    merge_shares,
    plan_file,
    rank_file,
    shared_file,
)
from keepstep.snapshot.layout import partition_by_size, specs_from_json
from keepstep.snapshot.slots import SectionKind
from keepstep.state.saved_stages import REPLICA, STAGES
from keepstep.state.tree import LeafSpec, StateError, safetensors_type
from workers.checkpoint.catalog import build_checkpoint_record
from workers.checkpoint.frozen_files import FrozenFiles
from workers.checkpoint.pinned_snapshots import (
    PinnedPart,
    UnusableSnapshot,
    open_pinned,
)
from workers.contract.messages import CheckpointRecord
from workers.storage.folders import MOST_THREADS, LocalFolder, RemoteFolder, open_folder
from workers.storage.records import FolderOwner, check_ownership
from workers.system.background import map_in_threads

SAMPLE_BYTES = 16_384  # of each array; an update with NaN gradients fills whole arrays
RUINED_SHARE = 0.1  # of all bytes; smaller arrays may use NaN for "no value yet"
# Element type -> bytes, and the bits of infinity. Without the sign, all larger patterns are NaN.
_WIDTH_AND_INFINITY = {
    "F64": (8, 0x7FF << 52),
    "F32": (4, 0xFF << 23),
    "F16": (2, 0x1F << 10),
    "BF16": (2, 0xFF << 7),
}


MOST_SHARED_FILES = 64  # every node of a restart opens all of them
# A file's frozen arrays get a file of their own only from this size and this share of its bytes.
MIN_FROZEN_BYTES = 8 << 20
MIN_FROZEN_SHARE = 0.1
# (bytes written, total bytes); an exception from it aborts the write.
ProgressCallback = Callable[[int, int], None]


@dataclass(frozen=True)
class _PlannedFile:
    """A file to write.

    ``part_by_path``: the slot of each array, by path. ``frozen_paths``: the paths that go into a
    frozen file instead.
    """

    name: str
    specs: Sequence[LeafSpec]
    frozen_paths: frozenset[str]
    tied: Mapping[str, str]
    tree: SavedTree | None
    part_by_path: Mapping[str, PinnedPart]

    @property
    def stage_specs(self) -> list[LeafSpec]:
        """The arrays of the job's current training stage, without those kept from earlier ones.

        NaN in an earlier trial does not ruin the current one.
        """
        return [spec for spec in self.specs if STAGES not in spec.path]

    def nan_bytes(self) -> int:
        """Return the total size of the current stage's arrays that have a NaN near their start."""
        return nan_bytes(
            self.stage_specs,
            {spec.path: self.part_by_path[spec.path].slot.arrays[spec.path] for spec in self.specs},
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
) -> NodeShare:
    """Write this node's share of the checkpoint of ``step``, and describe it for the commit.

    The share has the rank-local state of ``ranks`` and some of the replicated arrays. The slots of
    ``ranks`` must be pinned at that step. Raises UnusableSnapshot, StateError (storage full,
    already committed), OSError.
    """
    folder = open_folder(storage_url).child(FOLDER).child(folder_name(step, attempt, generation))
    if folder.size(MANIFEST) is not None:
        raise StateError(
            f"{folder.url} is committed already; KeepStep never overwrites a checkpoint"
        )
    with open_pinned(shm, ranks, step) as slots:
        shared_parts = [slots[rank][SectionKind.SHARED] for rank in ranks]
        own_parts = [slots[rank][SectionKind.OWN] for rank in ranks]
        shared_tree = shared_parts[0].slot.tree
        # Arrays that share their memory with another one, which alone is stored.
        tied = {path: first for part in shared_parts for path, first in part.slot.tied.items()}
        _check_equal_trees(shared_parts, ranks, step)
        # The own parts list the frozen arrays of both parts.
        frozen_paths = {path for part in own_parts for path in part.slot.frozen}
        files = _plan_shared_files(shared_parts, tied, frozen_paths, node_index, node_count)
        files += [_plan_rank_file(rank, part) for rank, part in zip(ranks, own_parts, strict=True)]
        entries = _write_files(folder, FrozenFiles(folder.url), files, node_index, progress)
        # The commit adds these up to decide whether NaN has ruined the checkpoint.
        total_nan_bytes = sum(file.nan_bytes() for file in files)
        own_trees = [part.slot.tree for part in own_parts]
        # With this checksum, the commit can tell whether the nodes' replicas differ.
        replica_xxh3 = xxhash.xxh3_64_hexdigest(b"".join(part.slot.sums for part in shared_parts))
    # The commit checks that all nodes describe the replicated state alike.
    description = json.dumps([vars(shared_tree), sorted(tied.items())])
    description_xxh3 = xxhash.xxh3_64_hexdigest(description.encode())
    # If the ranks have digests of this step, the coordinator compares the replicas by those
    # instead.
    has_digests = all(_has_digest(shm, rank, generation, step) for rank in ranks)
    # In declared local SGD, each rank saves its whole replica in its own part, under REPLICA.
    # That needs the newest format, in whichever stage it happened.
    has_separate_replicas = any(REPLICA in json.dumps(tree.skeleton) for tree in own_trees)
    return NodeShare(
        node_index,
        node_count,
        list(ranks),
        entries,
        description_xxh3,
        finite=is_finite(own_trees),
        elastic=allows_elastic(own_trees),
        nan_bytes=total_nan_bytes,
        replica_xxh3=replica_xxh3,
        has_digests=has_digests,
        format=FORMAT if has_separate_replicas else USUAL_FORMAT,
        stage_bytes=sum(spec.size for file in files for spec in file.stage_specs),
    )


def _check_equal_trees(shared_parts: Sequence[PinnedPart], ranks: Sequence[int], step: int) -> None:
    """Raise StateError unless all ranks describe their replicated state alike."""
    for rank, part in zip(ranks, shared_parts, strict=True):
        if part.slot.tree != shared_parts[0].slot.tree:
            raise StateError(
                f"step {step}: ranks {ranks[0]} and {rank} differ in state that must be the "
                "same on all ranks"
            )


def _has_digest(shm: Path, rank: int, generation: int, step: int) -> bool:
    """Return whether the rank has published a digest of its replica at this step."""
    digests = read_digests(shm, rank)
    return any((digest.generation, digest.step) == (generation, step) for digest in digests)


def _plan_rank_file(rank: int, part: PinnedPart) -> _PlannedFile:
    """Plan the file that holds the rank-local state of ``rank``."""
    slot = part.slot
    specs = _list_stored_leaves(slot.tree, slot.tied)
    return _plan_file(rank_file(rank), specs, slot.tied, slot.frozen, slot.tree, [part])


def _plan_shared_files(
    parts: Sequence[PinnedPart],
    tied: Mapping[str, str],
    frozen_paths: Set[str],
    node_index: int,
    node_count: int,
) -> list[_PlannedFile]:
    """Plan this node's file of replicated arrays. Returns an empty list if it has none to write.

    Every node has all of these arrays, so the nodes split the writing by size. Only the first
    MOST_SHARED_FILES nodes take part, because every node of a restart opens all of these files.
    Node 0 also writes the tree that describes the arrays, so it always has a file.
    """
    tree = parts[0].slot.tree
    specs = _list_stored_leaves(tree, tied)
    node_by_path = partition_by_size(
        {spec.path: spec.size for spec in specs}, min(node_count, MOST_SHARED_FILES)
    )
    node_specs = [spec for spec in specs if node_by_path[spec.path] == node_index]
    if node_index != 0 and not node_specs:
        return []
    description = tree if node_index == 0 else None
    return [_plan_file(shared_file(node_index), node_specs, tied, frozen_paths, description, parts)]


def _list_stored_leaves(tree: SavedTree, tied: Mapping[str, str]) -> list[LeafSpec]:
    """Return the arrays whose bytes are stored. A tied array only refers to another one."""
    return [spec for spec in specs_from_json(tree.leaves) if spec.path not in tied]


def _plan_file(
    name: str,
    specs: Sequence[LeafSpec],
    tied: Mapping[str, str],
    frozen_paths: Set[str],
    tree: SavedTree | None,
    parts: Sequence[PinnedPart],
) -> _PlannedFile:
    """Plan a file with the arrays ``specs``: find each in ``parts``, and set frozen ones apart.

    ``frozen_paths`` are those that the snapshots list as frozen. Raises StateError if an array is
    missing.
    """
    part_by_path = {path: part for part in parts for path in part.extents}
    missing = [spec.path for spec in specs if spec.path not in part_by_path]
    if missing:
        raise StateError(f"this node's snapshots lack {len(missing)} arrays, such as {missing[0]}")
    # Frozen arrays get a file of their own, which later checkpoints share instead of writing it
    # again. If they are small, or a small share of this file, they stay with the other arrays.
    frozen_sizes = {spec.path: spec.size for spec in specs if spec.path in frozen_paths}
    total_bytes = sum(spec.size for spec in specs)
    min_frozen_bytes = max(MIN_FROZEN_BYTES, MIN_FROZEN_SHARE * total_bytes)
    is_worth_own_file = sum(frozen_sizes.values()) >= min_frozen_bytes
    frozen = frozenset(frozen_sizes if is_worth_own_file else ())
    return _PlannedFile(name, specs, frozen, tied, tree, part_by_path)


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
    *,
    wanted: Callable[[], bool] = lambda: True,
) -> CheckpointRecord:
    """Write the manifest, which makes the checkpoint valid.

    Times are Unix seconds. ``wanted`` says whether the checkpoint is still needed. It is called
    right before the write, because the checks may take long on slow storage. Raises StateError if
    the shares are incomplete, Fenced if a later generation owns the folder, WriteAbandonedError,
    OSError.
    """
    root = open_folder(storage_url).child(FOLDER)
    folder = root.child(folder_name(step, attempt, generation))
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
    # Check as late as possible that no later attempt or generation has taken over the folder.
    check_ownership(storage_url, FolderOwner(job_id, attempt, generation))
    if not wanted():
        raise WriteAbandonedError(
            f"generation {generation} ended before the commit, or the write was abandoned"
        )
    manifest_bytes, _ = folder.write(MANIFEST, [data])
    # Record that the job has ever committed. If that fails, the checkpoint is valid anyway, and
    # the next commit tries again.
    with suppress(Exception):
        if root.size(COMMITTED) is None:
            root.write(COMMITTED, [])
    return build_checkpoint_record(manifest, folder.url, manifest_bytes)


class IncompleteWrite(StateError):
    """Storage lacks bytes that it has accepted from a node."""


def _check_file_sizes(
    root: LocalFolder | RemoteFolder, folder: LocalFolder | RemoteFolder, files: Sequence[FileEntry]
) -> None:
    """Raise IncompleteWrite unless storage has each file with the size that its writer reported."""
    folders = [folder]
    if any(is_frozen(file.name) for file in files):
        folders.append(root.child(FROZEN))
    sizes = {file.name: file.size for searched in folders for file in searched.files()}
    for file in files:
        size = sizes.get(file.name)
        if size != file.bytes:
            url = root.child(FROZEN).url if is_frozen(file.name) else folder.url
            raise IncompleteWrite(
                f"{url}/{file.name} has {size} bytes, but its writer reported {file.bytes}; "
                "not committed"
            )


def _mixes_replicas(shares: Sequence[NodeShare]) -> bool:
    """Return whether the checksums show that the nodes' copies of the replicated state differ.

    If all ranks have digests, it leaves the comparison to those. Digests are better: they cover
    each rank, and leave out stages that have ended.
    """
    # A node's ranks split its replica, so checksums compare only at the same number of ranks.
    checksums = {share.replica_xxh3 for share in shares if len(share.ranks) == len(shares[0].ranks)}
    return len(checksums) > 1 and not all(share.has_digests for share in shares)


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

    def add(self, size_bytes: int) -> None:
        with self._lock:
            if self.failure is not None:
                raise WriteAbandonedError("another file of this share could not be written")
            self._written += size_bytes
            self._progress(self._written, self._total)

    def tick(self, _size_bytes: int) -> None:
        """Report progress without counting bytes, so that reading does not look stalled."""
        self.add(0)


def _write_files(
    folder: LocalFolder | RemoteFolder,
    frozen_files: FrozenFiles,
    files: Sequence[_PlannedFile],
    node_index: int,
    progress: ProgressCallback,
) -> list[FileEntry]:
    """Write the files, in threads, and return their manifest entries.

    The first error stops all threads, and is raised once they have ended.
    """
    meter = _ProgressMeter(sum(spec.size for file in files for spec in file.specs), progress)

    # Once one thread sets ``meter.failure``, the others raise at their next report of progress.
    def write(file: _PlannedFile) -> list[FileEntry]:
        try:
            return _write_planned_file(folder, frozen_files, file, node_index, meter)
        except Exception as error:
            meter.failure = meter.failure or error
            return []

    entries = [entry for written in map_in_threads(write, files, MOST_THREADS) for entry in written]
    if meter.failure is not None:
        raise meter.failure
    return entries


def _write_planned_file(
    folder: LocalFolder | RemoteFolder,
    frozen_files: FrozenFiles,
    file: _PlannedFile,
    node_index: int,
    meter: _ProgressMeter,
) -> list[FileEntry]:
    """Write a file, and then the file with its frozen arrays, unless storage has a valid one.

    The order matters: ``remove_unneeded`` deletes no frozen file while it sees an unfinished
    checkpoint, and the first file makes this one visible. Returns the manifest entries of both.
    """
    changing_specs = [spec for spec in file.specs if spec.path not in file.frozen_paths]
    frozen_specs = [spec for spec in file.specs if spec.path in file.frozen_paths]
    offsets = find_shard_offsets(file.tree) if file.tree else {}
    frozen_plan = plan_file(frozen_specs, file.tied, None, offsets=offsets)
    frozen_content = _FileContent(frozen_plan, file.part_by_path)
    # The main file names its frozen file, and that name depends on the content, so compute it
    # first.
    frozen_entries = (
        [frozen_content.build_frozen_entry(node_index, meter)] if file.frozen_paths else []
    )
    frozen_names = [entry.name for entry in frozen_entries]
    main_plan = plan_file(changing_specs, file.tied, file.tree, frozen_names, offsets)
    main_content = _FileContent(main_plan, file.part_by_path)
    size, xxh3 = folder.write(file.name, main_content.chunks(meter.add))
    main_entry = main_content.build_entry(file.name, size, xxh3, node_index)
    for frozen_entry in frozen_entries:
        try:
            frozen_files.check(frozen_entry, meter.tick)
        except StateError, OSError:  # it is missing or damaged
            frozen_files.folder.write(frozen_entry.name, frozen_content.chunks(meter.add))
        else:
            # Storage has the file already, so its bytes count as written.
            meter.add(sum(spec.size for spec in frozen_content.plan.specs))
    return [main_entry, *frozen_entries]


class _FileContent:
    """The bytes of a file, straight from the slots."""

    def __init__(self, plan: FilePlan, holders: Mapping[str, PinnedPart]) -> None:
        self.plan = plan
        self._holders = holders
        self._index = b""

    def chunks(self, report: Callable[[int], None]) -> Iterator[bytes | memoryview]:
        """Yield the file: its prefix, its arrays, and an index with the checksums of both.

        Calls ``report`` with the size in bytes of each piece of an array.
        """
        checksums = RunningChecksums()
        checksums.add(self.plan.prefix)
        yield self.plan.prefix
        for spec in self.plan.specs:
            part = self._holders[spec.path]
            for piece in part.pieces(*part.extents[spec.path]):
                checksums.add(piece)
                yield piece
                report(len(piece))
        self._index = checksums.sums() + self.plan.text
        yield self._index

    def build_entry(self, name: str, size: int, xxh3: str, node_index: int) -> FileEntry:
        """Return the file's entry for the manifest. Call it after the last chunk."""
        return FileEntry(
            name, size, xxh3, node_index, len(self._index), xxhash.xxh3_64_hexdigest(self._index)
        )

    def build_frozen_entry(self, node_index: int, meter: _ProgressMeter) -> FileEntry:
        """Return the entry of this content as a frozen file, without writing it.

        A frozen file is named after its checksums, so this reads all of its arrays.
        """
        digest = xxhash.xxh3_64()
        size = 0
        for chunk in self.chunks(meter.tick):
            digest.update(chunk)
            size += len(chunk)
        # The name has the checksums of the whole file and of its index, which ``chunks`` has just
        # set as ``self._index``.
        return self.build_entry(
            frozen_file(digest.hexdigest(), xxhash.xxh3_64_hexdigest(self._index)),
            size,
            digest.hexdigest(),
            node_index,
        )


def nan_bytes(specs: Iterable[LeafSpec], arrays: Mapping[str, memoryview]) -> int:
    """Return the total size in bytes of the float arrays that have a NaN near their start.

    Only the start of each array is read, as a sample. The commit calls a checkpoint ruined if such
    arrays make up a notable share of its bytes.
    """
    total_bytes = 0
    for spec in specs:
        float_format = _WIDTH_AND_INFINITY.get(safetensors_type(spec) or "")
        if float_format is None:
            continue
        width_bytes, infinity_bits = float_format
        if _has_nan(arrays[spec.path], width_bytes, infinity_bits):
            total_bytes += spec.size
    return total_bytes


def _has_nan(data: memoryview, width_bytes: int, infinity_bits: int) -> bool:
    """Return whether the first SAMPLE_BYTES of an array of floats hold a NaN.

    It reads them as integers: without the sign, every bit pattern above that of infinity is a NaN.
    """
    bits = np.frombuffer(data[:SAMPLE_BYTES], f"<u{width_bytes}")
    sign_bit = 1 << (8 * width_bytes - 1)
    magnitudes = bits & (sign_bit - 1)
    return bool((magnitudes > infinity_bits).any())


def is_ruined(shares: Sequence[NodeShare]) -> bool:
    """Return whether arrays with NaN make up a notable part of a checkpoint's current stage.

    A retry must not continue from such a state. Metrics cannot prove that: one may be NaN or
    infinite on purpose, and a script may raise an error before it reports a NaN loss."""
    stage_bytes = sum(share.stage_bytes for share in shares)
    return sum(share.nan_bytes for share in shares) > RUINED_SHARE * stage_bytes
