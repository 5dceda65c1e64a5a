"""How a rank reads the state of old ranks that other nodes keep after a resize.

It asks its agent, over a Unix socket. A request is one line of JSON: a folder of copies, and a list
of ``PieceRange``. The answer has one frame for each piece, or ends with an error. A frame has its
own checksum, from the node that verified the bytes.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.layout import specs_from_json
from keepstep.snapshot.slots import COMPLETE, OWN_ONLY, SlotHeader, SlotSection, read_header
from keepstep.state.saved_arrays import ArrayRange, SavedArray
from keepstep.state.shards import SCATTERED
from keepstep.state.tree import StateError, StateUnavailable, unflatten_tree
from keepstep.system.xxh3 import Xxh3

PieceRange = tuple[int, str, int, int]  # an old rank, then an ArrayRange of its own part
DESCRIPTION = ArrayRange("", 0, 0)  # stands for the result of ``describe_section``
SUMMARY = ArrayRange("", 1, 0)  # stands for a ``resize_summary.OldRankSummary``
FRAME = struct.Struct("<?QQ")  # whether it is the text of an error, its size, its xxh3
SHARED_FILE = "shared"  # in a staged checkpoint


def list_copies(shm: Path, folder: str, world_size: int | None) -> dict[Path, SlotHeader]:
    """Return the headers of the finished files in ``folder`` of this node's shared memory, by path.

    The folder holds copies of ranks' snapshots, or a checkpoint that was staged there from storage.
    With ``world_size``, return only the files that a job with so many ranks saved. Raises OSError.
    """
    # If a later training in the same job still needs a staged checkpoint, the ranks keep links to
    # its files in a second folder. So look there too.
    links_folders = [NodeFiles(place).held(folder) for place in NodeFiles(shm).state_folders()]
    # A file in the folder itself wins over a link of the same name.
    paths = {
        path.name: path
        for place in (*links_folders, shm / folder)
        for path in sorted(place.glob("*"))
    }
    copies = {}
    for path in paths.values():
        header = read_header(path)
        if header is None or not header.valid:
            continue
        # OWN_ONLY is a finished copy that has only the rank's own part.
        if header.state in (COMPLETE, OWN_ONLY) and world_size in (None, header.world_size):
            copies[path] = header
    return copies


def index_local_sections(copies: dict[Path, SlotHeader]) -> dict[int, tuple[Path, SlotHeader]]:
    """Return the copies that hold the own part of a rank, by that rank."""
    return {
        header.rank: (path, header) for path, header in copies.items() if path.name != SHARED_FILE
    }


def compared_paths(section: SlotSection) -> list[str]:
    """Return the arrays that a resize may compare between ranks: all but shards."""
    return [
        path for path in section.arrays if "/pieces/" not in path and f"/{SCATTERED}/" not in path
    ]


def _digests(section: SlotSection) -> dict[str, int]:
    """Return the checksums with which a resize compares arrays."""
    arrays = section.arrays
    return {path: Xxh3(arrays[path]).intdigest() for path in compared_paths(section)}


def describe_section(section: SlotSection) -> bytes:
    """Return a part's tree as JSON, with checksums instead of the bytes of its arrays."""
    return json.dumps(
        [section.tree.skeleton, section.tree.leaves, _digests(section)], separators=(",", ":")
    ).encode()


def parse_description(description: bytes, holder: Any) -> Any:
    """Return the state tree that the JSON from ``describe_section`` describes.

    The tree's arrays are not read yet. They will get their bytes from ``holder``, which may be None
    if no array will be read. Raises StateError.
    """
    skeleton, rows, digests = json.loads(description)
    return unflatten_tree(
        skeleton,
        [SavedArray(spec, holder, digests.get(spec.path)) for spec in specs_from_json(rows)],
    )


def frame_header(data: bytes | memoryview, is_error: bool = False) -> bytes:
    """Return what comes before ``data``."""
    return FRAME.pack(is_error, len(data), Xxh3(data).intdigest())


@contextlib.contextmanager
def short_socket_path(shm: Path) -> Iterator[str]:
    """Yield a path of the agent's socket that fits the limit of 107 bytes. Raises OSError."""
    folder = os.open(shm, os.O_PATH)
    try:
        yield f"/proc/self/fd/{folder}/{NodeFiles(shm).pieces().name}"
    finally:
        os.close(folder)


@dataclass(frozen=True)
class RemoteCopies:
    """The copies in ``folder`` of the job's other nodes."""

    shm: Path
    folder: str

    def ask(self, pieces: Sequence[PieceRange]) -> Iterator[memoryview]:
        """Yield the verified bytes of each piece, valid until the next one.

        Raises StateUnavailable.
        """
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                with short_socket_path(self.shm) as path:
                    connection.connect(path)
                connection.sendall(
                    json.dumps([self.folder, pieces]).encode() + b"\n", socket.MSG_NOSIGNAL
                )
                with connection.makefile("rb") as stream:
                    yield from _read_frames(stream, len(pieces))
        except (StateError, OSError) as error:
            raise StateUnavailable(
                f"restore: cannot read the state that other nodes keep: {error}"
            ) from error


def _read_frames(stream: BinaryIO, count: int) -> Iterator[memoryview]:
    """Yield the verified data of ``count`` frames, all in one buffer. Raises StateError."""
    buffer = memoryview(bytearray())
    for _ in range(count):
        head = stream.read(FRAME.size)
        if len(head) < FRAME.size:
            raise StateError("the other node closed the connection")
        is_error, size, checksum = FRAME.unpack(head)
        if size > len(buffer):
            buffer = memoryview(bytearray(size))
        data = buffer[:size]
        received_bytes = stream.readinto(data)  # type: ignore[attr-defined]
        if received_bytes < size or Xxh3(data).intdigest() != checksum:
            raise StateError("it was damaged or cut short during the transfer")
        if is_error:
            raise StateError(bytes(data).decode(errors="replace"))
        yield data


@dataclass(frozen=True)
class RemoteArraySource:
    """Holds the own arrays of an old rank that another node keeps."""

    elsewhere: RemoteCopies
    rank: int

    def read(self, ranges: Sequence[ArrayRange]) -> Iterator[memoryview]:
        return self.elsewhere.ask([(self.rank, *wanted) for wanted in ranges])
