"""The index with which each file of a checkpoint ends. PURE.

It has the checksums of all blocks before it, then what the file holds.
It comes last, so that the writer needs one pass. It is stored as an array of bytes, so that
the file stays valid safetensors.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import xxhash

from keepstep.snapshot.formats.blocks import BLOCK, checksums_size
from keepstep.snapshot.formats.checkpoint_format import LARGEST_MANIFEST, FileEntry, SavedTree
from keepstep.snapshot.formats.layout import ALIGN, plan_layout
from keepstep.state.tree import LeafSpec, StateError

INDEX = "keepstep:index"  # its key in the safetensors file
# Space for it in the header, whose size must not depend on the size of the index.
_ENTRY_BYTES = 2 * ALIGN


@dataclass(frozen=True)
class CheckpointFileIndex:
    """What one file of a checkpoint holds.

    ``arrays``: (start, size) in bytes by path; tied arrays have the same.
    ``tree``: of the whole part, in its first file.
    ``files`` names other files with arrays of the same part.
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
) -> FilePlan:
    """Plan a file with the arrays ``specs``.

    ``tied`` maps further paths to one that may be among them. See also CheckpointFileIndex.
    """
    layout = plan_layout(specs)
    arrays = {
        spec.path: (start + _ENTRY_BYTES, spec.size)
        for spec, start in zip(specs, layout.offsets, strict=True)
    }
    arrays |= {path: arrays[first] for path, first in tied.items() if first in arrays}
    described = json.dumps(
        {"arrays": arrays, "tree": tree and vars(tree), "files": list(files)}, separators=(",", ":")
    ).encode()
    if len(described) > LARGEST_MANIFEST:
        raise StateError(
            f"the description of the state has {len(described)} bytes, "
            f"the limit is {LARGEST_MANIFEST}. Save lists as arrays"
        )
    text = zlib.compress(described, 1)
    start = layout.size - len(layout.prefix)
    size = checksums_size(layout.size + _ENTRY_BYTES) + len(text)
    entries = json.loads(layout.prefix[8:]) | {
        INDEX: {"dtype": "U8", "shape": [size], "data_offsets": [start, start + size]}
    }
    header_size = len(layout.prefix) + _ENTRY_BYTES - 8
    header = json.dumps(entries, separators=(",", ":")).encode().ljust(header_size)
    return FilePlan(
        len(header).to_bytes(8, "little") + header,
        sorted(specs, key=lambda spec: arrays[spec.path]),
        text,
    )


def parse_index(file: FileEntry, data: bytes) -> CheckpointFileIndex:
    """Verify and parse the end of a file.

    Do not trust it, because a job can write there. Raises StateError.
    """
    if xxhash.xxh3_64_hexdigest(data) != file.index_xxh3:
        raise checksum_error(file.name)
    end = file.bytes - file.index_bytes
    try:
        body = json.loads(
            zlib.decompressobj().decompress(data[checksums_size(end) :], LARGEST_MANIFEST)
        )
        arrays = {path: (start, size) for path, (start, size) in body["arrays"].items()}
        for start, size in arrays.values():
            if not (type(start) is type(size) is int and 0 <= start <= start + size <= end):
                raise ValueError("an array is outside the file")
        tree = None
        if body["tree"] is not None:
            tree = SavedTree(body["tree"]["skeleton"], list(body["tree"]["leaves"]))
        return CheckpointFileIndex(
            data[: checksums_size(end)], arrays, tree, [str(name) for name in body["files"]]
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

    _done: bytearray = field(default_factory=bytearray)
    _block: xxhash.xxh3_64 = field(default_factory=xxhash.xxh3_64)
    _filled: int = 0

    def add(self, piece: bytes | memoryview) -> None:
        left = memoryview(piece)
        while left:
            taken = left[: BLOCK - self._filled]
            left = left[BLOCK - self._filled :]
            self._block.update(taken)
            self._filled = (self._filled + len(taken)) % BLOCK
            if not self._filled:
                self._done += self._block.digest()
                self._block.reset()

    def sums(self) -> bytes:
        return bytes(self._done) + (self._block.digest() if self._filled else b"")
