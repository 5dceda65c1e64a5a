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

from keepstep.snapshot.formats.blocks import BLOCK, checksums_size
from keepstep.snapshot.formats.checkpoint_format import LARGEST_MANIFEST, FileEntry, SavedTree
from keepstep.snapshot.formats.layout import ALIGN, LENGTH_BYTES, SafetensorsLayout, plan_layout
from keepstep.state.tree import LeafSpec, StateError
from keepstep.system.xxh3 import Xxh3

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
) -> FilePlan:
    """Plan a file with the arrays ``specs``.

    ``tied`` maps each array that is the same tensor as another one to the path of that original. It
    is not stored again, but listed in the file that has the original. ``tree`` and ``files`` go
    into the index: see CheckpointFileIndex.
    """
    layout = plan_layout(specs)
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
