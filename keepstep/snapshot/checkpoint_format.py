"""The format of a checkpoint in storage. PURE.

``<storage>/checkpoints/step-<12 digits>.a<attempt>.g<generation>/`` has:

- ``shared-<node>.safetensors``: this node's part of the arrays that all ranks share.
- ``rank-<r>.safetensors``: the state of one rank.
- ``manifest.json``: written last, with its own checksum. A folder without it is not a checkpoint.

The manifest only lists the files. Each file ends with its index, which has the checksums of all
blocks before it, and then what the file holds. The index comes last, so that the writer needs one
pass. It is stored as an array of bytes, so that the file stays valid safetensors.

A file's frozen arrays may be in ``<storage>/checkpoints/frozen/frozen-<checksums>.safetensors``
instead, which checkpoints share. Readers look in the checkpoint's folder first, because a download
has it there.

Checkpoints sort by attempt, then generation, then step. So a replaced attempt that still writes
never supersedes a later one.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.snapshot.layout import (
    ALIGN,
    BLOCK,
    LENGTH_BYTES,
    SafetensorsLayout,
    checksums_size,
    plan_layout,
    specs_from_json,
)
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import SHARDED, LeafSpec, StateError, safetensors_type, unflatten_tree
from keepstep.system.xxh3 import Xxh3

FORMAT = 3  # the newest. Only checkpoints with separate replicas need it
USUAL_FORMAT = 2
FOLDER = "checkpoints"
FROZEN = "frozen"  # folder next to those of the checkpoints
MANIFEST = "manifest.json"
COMMITTED = "committed"  # file next to the folders, written once after the first manifest
PINNED = "pinned"  # file in a checkpoint's folder that protects it from retention
LARGEST_MANIFEST = 128 << 20  # bytes; parsing needs 20 times as much memory
MOST_RANKS = 1 << 16
CHANGED_MANIFEST = "the manifest does not match its checksum, so its bytes were changed"

_NAME = re.compile(r"step-(\d{12})\.a(\d{1,9})\.g(\d{1,9})")
_FILE = re.compile(r"((shared|rank)-[0-9]{1,9}|frozen-[0-9a-f]{32})\.safetensors")
_JOB_ID = re.compile(r"[\w.-]{0,64}", re.ASCII)
_LARGEST_FILE = 1 << 46  # bytes
_LATEST_TIME = 1 << 37  # Unix seconds, in the year 6325


class IncompatibleCheckpoint(StateError):
    """The checkpoint is intact, but does not suit this version or number of ranks."""


@dataclass(frozen=True)
class FileEntry:
    """One file in a manifest. Checksums have 16 hex digits.

    The index is the end of the file.
    """

    name: str
    bytes: int
    xxh3: str
    node: int = 0  # the index of the node that wrote it
    index_bytes: int = 0
    index_xxh3: str = ""


@dataclass(frozen=True)
class SavedTree:
    """A skeleton (see ``state.tree``) and its arrays, as [path, kind, dtype, shape, bytes] rows."""

    skeleton: Any
    leaves: list[list[Any]]


@dataclass(frozen=True)
class NodeShare:
    """What one node wrote.

    Its size depends neither on the number of nodes nor on the number of arrays.
    """

    node_index: int
    node_count: int
    ranks: list[int]
    files: list[FileEntry]
    shared_xxh3: str  # of the description of the state that must be equal on all ranks
    finite: bool = True
    elastic: bool = False
    nan_bytes: int = 0  # size of the current stage's arrays that contain NaN
    replica_xxh3: str = ""  # of the block checksums of all shared arrays on this node
    has_digests: bool = False  # its ranks have published digests of their replicas at this step
    format: int = USUAL_FORMAT  # that a reader of its files must know
    stage_bytes: int = 0  # size of all arrays of the current stage


@dataclass(frozen=True)
class CheckpointManifest:
    """Says who saved a checkpoint, and which files it has. Times are in Unix seconds."""

    job_id: str
    attempt: int
    generation: int
    step: int
    world_size: int
    nodes: list[list[int]]  # the ranks of each node
    started_at: float
    committed_at: float
    files: list[FileEntry]
    finite: bool = True  # False if a rank's metrics had stayed NaN or infinite
    ruined: bool = False  # True if NaN has spread through the arrays
    elastic: bool = False  # True if the scripts of all ranks passed elastic=True
    format: int = USUAL_FORMAT


def folder_name(step: int, attempt: int, generation: int) -> str:
    return f"step-{step:012d}.a{attempt}.g{generation}"


def parse_folder_name(name: str) -> tuple[int, int, int] | None:
    """Return (step, attempt, generation), or None for any other folder."""
    match = _NAME.fullmatch(name)
    return (int(match[1]), int(match[2]), int(match[3])) if match else None


def age_key(step: int, attempt: int, generation: int) -> tuple[int, int, int]:
    """Return a sort key, oldest first."""
    return attempt, generation, step


def shared_file(node_index: int) -> str:
    return f"shared-{node_index}.safetensors"


def rank_file(rank: int) -> str:
    return f"rank-{rank}.safetensors"


def frozen_file(xxh3: str, index_xxh3: str) -> str:
    return f"{FROZEN}-{xxh3}{index_xxh3}.safetensors"


def is_frozen(name: str) -> bool:
    return name.startswith(FROZEN)


def missing_frozen_error(name: str) -> StateError:
    return StateError(
        f"{name} is missing. It has the frozen arrays, which a job stores once, "
        f"in the folder {FROZEN}/ beside its checkpoints. "
        "Copy that folder along with the checkpoint's, or use a tar from `keepstep job checkpoints "
        "download`, which is complete"
    )


def merge_shares(
    shares: Sequence[NodeShare], world_size: int
) -> tuple[list[list[int]], list[FileEntry]]:
    """Combine the shares of all nodes into (the ranks of each node, all files).

    Raises StateError if a rank or a node is missing, or if nodes disagree."""
    ordered = sorted(shares, key=lambda share: share.node_index)
    ranks = sorted(rank for share in ordered for rank in share.ranks)
    if ranks != list(range(world_size)):
        raise StateError(
            f"the nodes saved ranks {ranks if len(ranks) < 20 else _summarize_ranks(ranks)}, "
            f"but the group has {world_size} ranks"
        )
    for index, share in enumerate(ordered):
        # The nodes divide the shared arrays by their index and count. If they disagree on these,
        # some arrays may have had no writer.
        if (share.node_index, share.node_count) != (index, len(ordered)):
            raise StateError(
                f"{len(ordered)} nodes saved a share, but one did so as node {share.node_index} "
                f"of {share.node_count}"
            )
        # This checksum covers the description of the replicated state.
        if share.shared_xxh3 != ordered[0].shared_xxh3:
            raise StateError(
                f"nodes 0 and {index} differ in a part that must be equal on all ranks"
            )
    # Ranks with equal frozen arrays name the same file.
    files = {file.name: file for share in ordered for file in share.files}
    return [share.ranks for share in ordered], list(files.values())


def _summarize_ranks(ranks: Sequence[int]) -> str:
    return f"{ranks[0]} to {ranks[-1]}, {len(ranks)} in all"


def is_finite(own: Iterable[SavedTree]) -> bool:
    """Whether no rank recorded lasting NaN or infinite metrics in its own state."""
    return not any(strip_arrays(tree).nonfinite_since for tree in own)


def allows_elastic(own: Iterable[SavedTree]) -> bool:
    """Whether the scripts of all ranks passed elastic=True."""
    return all(strip_arrays(tree).elastic is True for tree in own)


def strip_arrays(own: SavedTree) -> RankLocalState:
    """Return a rank's own state, with None for each array."""
    tree = unflatten_tree(own.skeleton, [None] * len(own.leaves))
    return RankLocalState.from_tree(tree if isinstance(tree, dict) else {})


def encode_manifest(manifest: CheckpointManifest) -> bytes:
    """Return the bytes of the manifest's file: its JSON, inside an object with its checksum."""
    body = _canonical_json(vars(manifest) | {"files": [vars(file) for file in manifest.files]})
    checksum = Xxh3(body).hexdigest().encode()
    return b'{"xxh3":"' + checksum + b'","manifest":' + body + b"}\n"


def parse_manifest(data: bytes) -> CheckpointManifest:
    """Parse a manifest.

    Do not trust it, because a job can write there. Raises StateError if it is damaged, forged or
    of an unknown format.
    """
    try:
        outer = json.loads(data.decode())
        body = outer["manifest"]
        check_format(body["format"])
        check_file_count(len(body["files"]))  # first, because the other checks are slow
        if Xxh3(_canonical_json(body)).hexdigest() != outer["xxh3"]:
            raise StateError(CHANGED_MANIFEST)
        fields = dict(body)
        fields["files"] = [FileEntry(**entry) for entry in body["files"]]
        manifest = _build_manifest(fields)
        if not _is_plausible(manifest):
            raise StateError(
                "the manifest has file names or numbers that KeepStep never writes, "
                "so another program created it"
            )
        return manifest
    except (
        ValueError,
        KeyError,
        TypeError,
        AttributeError,
        OverflowError,
        RecursionError,
    ) as error:
        raise StateError(f"cannot read the manifest: {error!a:.200}") from error


def _build_manifest(fields: dict[str, Any]) -> CheckpointManifest:
    if fields["format"] == 1:
        from keepstep.older_data import format_1

        return format_1.build_manifest(**fields)
    return CheckpointManifest(**fields)


def check_format(number: int) -> None:
    if number > FORMAT:
        raise IncompatibleCheckpoint(
            f"the manifest has format {number}, but this version reads only up to {FORMAT}. "
            "Use a newer KeepStep"
        )


def check_file_count(count: int) -> None:
    if count > 2 * MOST_RANKS:
        raise StateError(
            f"the manifest names {count} files, but KeepStep never writes more than "
            f"{2 * MOST_RANKS}"
        )


def _is_plausible(manifest: CheckpointManifest) -> bool:
    """Whether KeepStep can have written it: our own file names, and numbers that fit the database.

    Its fields may have any type, so this may raise TypeError.
    """
    files = manifest.files
    names = {file.name for file in files}
    numbers = [manifest.attempt, manifest.generation, manifest.step]
    for file in files:
        numbers += [file.bytes, file.node, file.index_bytes]
    flags = (manifest.finite, manifest.ruined, manifest.elastic)
    return (
        manifest.format in (1, USUAL_FORMAT, FORMAT)
        and _JOB_ID.fullmatch(manifest.job_id) is not None
        and max(manifest.attempt, manifest.generation) < 10**9  # as in a folder's name
        and sum(file.bytes for file in files) < 1 << 62  # the sum must fit the database too
        and len(names) == len(files)
        and all(type(file.xxh3) is str and type(file.index_xxh3) is str for file in files)
        and all(_FILE.fullmatch(name) for name in names)
        and all(type(number) is int and 0 <= number < _LARGEST_FILE for number in numbers)
        and all(file.index_bytes <= min(file.bytes, LARGEST_MANIFEST) for file in files)
        and type(manifest.world_size) is int
        and 0 < manifest.world_size <= MOST_RANKS
        and 0 <= manifest.started_at <= _LATEST_TIME
        and 0 <= manifest.committed_at <= _LATEST_TIME
        and all(isinstance(flag, bool) for flag in flags)
    )


def _canonical_json(body: Any) -> bytes:
    return json.dumps(body, sort_keys=True, separators=(",", ":")).encode()


INDEX = "keepstep:index"  # its key in the safetensors file
# The space for its entry in the header, whose size must not depend on the size of the index.
_ENTRY_BYTES = 2 * ALIGN


@dataclass(frozen=True)
class CheckpointFileIndex:
    """What one file of a checkpoint holds.

    ``sums`` are the checksums of its blocks. ``arrays`` has the (start, size) in bytes of each
    array by path, and tied arrays have the same. Only the first file of a part has the ``tree`` of
    the whole part. ``files`` names other files with arrays of the same part.
    """

    sums: bytes
    arrays: Mapping[str, tuple[int, int]]
    tree: SavedTree | None = None
    files: Sequence[str] = ()


@dataclass(frozen=True)
class FilePlan:
    """What to write into one file of a checkpoint.

    In order: ``prefix``, the arrays of ``specs``, the checksums of these blocks, and ``text``.
    """

    prefix: bytes
    specs: Sequence[LeafSpec]
    text: bytes


def plan_file(
    specs: Sequence[LeafSpec],
    tied: Mapping[str, str],
    tree: SavedTree | None,
    files: Sequence[str] = (),
    offsets: Mapping[str, Sequence[int]] | None = None,
) -> FilePlan:
    """Plan a file with the arrays ``specs``.

    ``tied`` maps each array that is the same tensor as another one to the path of that original. It
    is not stored again, but listed in the file that has the original. ``tree`` and ``files`` go
    into the index: see CheckpointFileIndex. ``offsets`` is a result of ``find_shard_offsets``.
    """
    layout = plan_layout(specs, _describe_shards(specs, offsets or {}))
    # The safetensors header gets one more entry, for the index. So each array starts _ENTRY_BYTES
    # later than the layout says.
    arrays = {
        spec.path: (start + _ENTRY_BYTES, spec.size)
        for spec, start in zip(specs, layout.offsets, strict=True)
    }
    arrays |= {path: arrays[original] for path, original in tied.items() if original in arrays}
    description = json.dumps(
        {"arrays": arrays, "tree": tree and vars(tree), "files": list(files)}, separators=(",", ":")
    ).encode()
    if len(description) > LARGEST_MANIFEST:
        raise StateError(
            f"the description of the state has {len(description)} bytes, "
            f"the limit is {LARGEST_MANIFEST}. Save lists as arrays"
        )
    compressed_description = zlib.compress(description, level=1)
    # The index consists of the block checksums of all bytes before it, and the description.
    index_bytes = checksums_size(layout.size + _ENTRY_BYTES) + len(compressed_description)
    specs_in_file_order = sorted(specs, key=lambda spec: arrays[spec.path])
    return FilePlan(
        _add_index_entry(layout, index_bytes), specs_in_file_order, compressed_description
    )


def find_shard_offsets(tree: SavedTree) -> dict[str, Sequence[int]]:
    """Return where each shard of a tree begins in its whole array, by the shard's path."""
    offsets: dict[str, Sequence[int]] = {}
    pending = [unflatten_tree(tree.skeleton, specs_from_json(tree.leaves))]
    while pending:
        node = pending.pop()
        if isinstance(node, dict) and SHARDED in node:
            offsets |= {spec.path: offset for offset, spec in node["pieces"] if offset is not None}
        elif isinstance(node, dict | list | tuple):
            pending += node.values() if isinstance(node, dict) else node
    return offsets


def _describe_shards(
    specs: Sequence[LeafSpec], offsets: Mapping[str, Sequence[int]]
) -> dict[str, str] | None:
    """Return the metadata with which PyTorch's ``HuggingFaceStorageReader`` joins shards."""
    if not any(spec.path in offsets for spec in specs):
        return None
    # It needs an entry for each array of the file. A type that safetensors lacks is a row of bytes.
    offset_by_key = {
        spec.path: offsets.get(spec.path, [0] * len(spec.shape)) if safetensors_type(spec) else [0]
        for spec in specs
    } | {INDEX: [0]}
    entries = {key: {"saved_offsets": offset} for key, offset in offset_by_key.items()}
    return {"DCP_SHARDING_INFO": json.dumps(entries, separators=(",", ":"))}


def _add_index_entry(layout: SafetensorsLayout, index_bytes: int) -> bytes:
    """Return the layout's prefix with the index as a last array. It grows by ``_ENTRY_BYTES``."""
    start = layout.size - len(layout.prefix)
    entries = json.loads(layout.prefix[LENGTH_BYTES:])
    entries[INDEX] = {
        "dtype": "U8",
        "shape": [index_bytes],
        "data_offsets": [start, start + index_bytes],
    }
    header_size = len(layout.prefix) + _ENTRY_BYTES - LENGTH_BYTES
    header = json.dumps(entries, separators=(",", ":")).encode().ljust(header_size)
    return len(header).to_bytes(LENGTH_BYTES, "little") + header


def parse_index(file: FileEntry, data: bytes) -> CheckpointFileIndex:
    """Verify and parse the end of a file.

    Do not trust it, because a job can write there. Raises StateError.
    """
    if Xxh3(data).hexdigest() != file.index_xxh3:
        raise checksum_error(file.name)
    data_end = file.bytes - file.index_bytes
    try:
        sums_end = checksums_size(data_end)  # the compressed JSON follows the block checksums
        # Limit the decompressed size, so that a forged index cannot fill the memory.
        body = json.loads(zlib.decompressobj().decompress(data[sums_end:], LARGEST_MANIFEST))
        arrays = {path: (start, size) for path, (start, size) in body["arrays"].items()}
        for start, size in arrays.values():
            are_integers = type(start) is int and type(size) is int
            if not (are_integers and 0 <= start <= start + size <= data_end):
                raise ValueError("an array is outside the file")
        tree = None
        if body["tree"] is not None:
            tree = SavedTree(body["tree"]["skeleton"], list(body["tree"]["leaves"]))
        return CheckpointFileIndex(
            data[:sums_end], arrays, tree, [str(name) for name in body["files"]]
        )
    except (zlib.error, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise StateError(
            f"cannot read the index of {file.name}: {type(error).__name__}: {error}"
        ) from error


def checksum_error(name: str) -> StateError:
    return StateError(f"{name} does not match its checksum: its data was changed")


@dataclass
class RunningChecksums:
    """The block checksums of bytes that arrive in pieces of any size."""

    _finished_sums: bytearray = field(default_factory=bytearray)
    _block: Xxh3 = field(default_factory=Xxh3)
    _bytes_in_block: int = 0

    def add(self, piece: bytes | memoryview) -> None:
        """Hash the next bytes, and finish the checksum of each block that they fill."""
        remaining = memoryview(piece)
        while remaining:
            room = BLOCK - self._bytes_in_block
            taken = remaining[:room]
            remaining = remaining[room:]
            self._block.update(taken)
            self._bytes_in_block += len(taken)
            if self._bytes_in_block == BLOCK:
                self._finished_sums += self._block.digest()
                self._block.reset()
                self._bytes_in_block = 0

    def sums(self) -> bytes:
        return bytes(self._finished_sums) + (self._block.digest() if self._bytes_in_block else b"")
