"""Copies of snapshots that nodes keep for each other, as files in shared memory. ``workers.agent.peer_transfer`` moves them.

Each node stores a memory checkpoint in the folder ``copies-<step>``: a full copy ``snap-<rank>-0`` of each of its own ranks' slots, and for
each rank of the previous node a sparse file with only the header and that rank's own state. A file appears there completely or not at all.
The sender verifies a part before it offers it, the receiver after it arrives. A slot becomes COMPLETE only after its last byte is written.

The same folders also hold what the inbox received, and snapshots that no longer belong to this node's ranks.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.plan import nothing_shared
from keepstep.snapshot.slots import (
    COMPLETE,
    HEADER,
    OWN_ONLY,
    WRITING,
    Header,
    Part,
    copy_path,
    headers,
    map_slot,
    parse_header,
    read_header,
    slot_path,
    view_of,
)
from keepstep.snapshot.tree import StateError
from workers.contract.agent_messages import Copy, Offer

SHARED, OWN = "shared", "own"
CHUNK = 16 << 20  # bytes per transfer
_FOLDER = re.compile(r"copies-(\d+)")
_FILE = re.compile(r"snap-(\d+)-\d")
_NAME = re.compile(r"(copies-\d+/)?snap-\d+-\d")
_UNPUBLISHED = ".new"


# memory checkpoints


def copies(shm: Path) -> tuple[Copy, ...]:
    """List the copies on this node, without verifying them."""
    found = [Copy(header.rank, header.step, header.complete, header.world_size) for _, header in _copy_files(shm, "*")]
    return tuple(sorted(found, key=lambda c: (c.step, c.rank)))


def _copy_files(shm: Path, step: int | str, rank: int | str = "*") -> list[tuple[Path, Header]]:
    folders = NodeFiles(Path(glob.escape(str(shm)))).copies(step)
    files = map(Path, glob.glob(str(NodeFiles(folders).snapshot(rank, 0))))
    found = [(path, h) for path in files if (h := read_header(path)) is not None and h.sound and h.state in (COMPLETE, OWN_ONLY)]
    return [(path, header) for path, header in found if path == copy_path(shm, header.rank, header.step)]


def keep_own(shm: Path, header: Header, data: bytes) -> None:
    """Store the own arrays and description of another node's rank, unless there is a copy already. Raises OSError."""
    if not copy_path(shm, header.rank, header.step).exists():
        path, (arrays, text) = new_copy_path(shm, header.rank, header.step), header.own_sections()
        begin(path, header, whole=False)
        put(path, arrays.start, data[: header.own_arrays])
        put(path, text.start, data[header.own_arrays :])
        if finish(path, header, [OWN]):
            publish([path])


def set_aside(shm: Path, ranks: Collection[int], world_size: int) -> None:
    """Turn the snapshots of other ranks, or of another number of ranks, into copies. Call it while no rank runs."""
    for path, rank in [(shm / name, int(file[1])) for name in _names(shm) if (file := _FILE.fullmatch(name))]:
        header = read_header(path)
        if header is None or not header.complete or header.rank != rank:
            if rank not in ranks:
                path.unlink()
        elif rank not in ranks or header.world_size != world_size:
            target = copy_path(shm, rank, header.step)
            target.parent.mkdir(mode=0o700, exist_ok=True)
            os.replace(path, target)


def verified_copies(shm: Path, step: int, world_size: int) -> list[Header]:
    """Verify the copies of ``step``, and return the usable ones. Those with a damaged shared part become OWN_ONLY."""
    usable = [(path, h) for path, h in _copy_files(shm, step) if h.world_size == world_size and sound(path, h, OWN)]
    for path, header in usable:
        if header.complete and not sound(path, header, SHARED):
            finish(path, header, [OWN])
    return [now for path, _ in usable if (now := read_header(path)) is not None]


def drop_copies(shm: Path, keep: Callable[[int], bool]) -> None:
    """Remove the memory checkpoints of all steps for which ``keep`` returns False."""
    for folder in shm.glob(NodeFiles(shm).copies("*").name):
        step = _FOLDER.fullmatch(folder.name)
        if step and not keep(int(step[1])):
            shutil.rmtree(folder, ignore_errors=True)


def copy_slots(shm: Path, ranks: Sequence[int], step: int, wanted: Callable[[], bool]) -> list[Path]:
    """Copy the slots of ``step``, which must be pinned. Call ``publish`` to make the copies valid.

    Raises StateError, also as soon as ``wanted`` returns False, OSError."""
    return [_copy_slot(shm, rank, step, wanted) for rank in ranks]


def _copy_slot(shm: Path, rank: int, step: int, wanted: Callable[[], bool]) -> Path:
    source, header = _slot(shm, rank, step)
    target = new_copy_path(shm, rank, step)
    target.parent.mkdir(mode=0o700, exist_ok=True)
    with open(source, "rb") as source_file, open(target, "wb", buffering=0) as out:
        out.write(replace(header, state=COMPLETE, pinned=False).pack())
        out.seek(HEADER)
        at = HEADER
        while at < header.end:
            if not wanted():
                raise StateError(f"the generation ended while step {step} was being copied")
            count = os.sendfile(out.fileno(), source_file.fileno(), at, min(CHUNK, header.end - at))
            if count == 0:
                raise StateError(f"{source.name} has {at} bytes, but its header says {header.end}")
            at += count
    now = read_header(source)
    if now is None or (now.sequence, now.state) != (header.sequence, COMPLETE):
        raise StateError(f"snapshot of rank {rank} at step {step} was overwritten while it was copied")
    return target


def new_copy_path(shm: Path, rank: int, step: int) -> Path:
    """Return the path of an unpublished copy."""
    return copy_path(shm, rank, step).with_suffix(_UNPUBLISHED)


def publish(paths: Sequence[Path]) -> None:
    for path in paths:
        os.replace(path, path.with_name(path.name.removesuffix(_UNPUBLISHED)))


def sizes(shm: Path, ranks: Sequence[int], step: int) -> tuple[int, int]:
    """Return the total bytes of the slots of ``step``, and the bytes of the ranks' own state. Raises StateError."""
    found = [_slot(shm, rank, step)[1] for rank in ranks]
    return sum(h.end for h in found), sum(h.own_bytes for h in found)


# sending


def offer(shm: Path, ranks: Sequence[int], per_node: int, rank: int, step: int, part: str) -> Offer | None:
    """Find and verify a part of a rank's state of ``step`` on this node; None if it has no sound one. ``ranks``: the node's own.

    The shared part may come from any rank with the same local rank."""
    # Copies first: a rank may overwrite its slot while we read it.
    slots = [(path, header) for _, _, path, header in headers(shm, ranks) if header.complete and header.step == step]
    for path, header in [*_copy_files(shm, step, rank if part == OWN else "*"), *slots]:
        has_it = header.rank == rank if part == OWN else header.complete and header.rank % per_node == rank % per_node
        if has_it and sound(path, header, part):
            return Offer(str(path.relative_to(shm)), header.pack())
    return None


def read(shm: Path, name: str, at: int, size: int) -> Any:
    """Read bytes of an offered file, as an array that Ray transfers without copying. Raises StateError, OSError."""
    import numpy as np

    if not _NAME.fullmatch(name):
        raise StateError(f"{name} is not a snapshot")
    with open(shm / name, "rb") as file:
        file.seek(at)
        data = file.read(size)
    if len(data) != size:
        raise StateError(f"{name} has {len(data)} bytes at {at} instead of {size}; it was truncated")
    return np.frombuffer(data, dtype=np.uint8)


# receiving


def header_of(offered: Offer) -> Header:
    """Parse the header of an offer. Raises StateError."""
    header = parse_header(offered.header)
    if header is None or not header.sound:
        raise StateError(f"the header of {offered.name} was damaged during the transfer")
    return header


def pieces(source: Header, target: Header, part: str) -> list[tuple[int, int, int]]:
    """Split a part into transfers: (offset in the source, offset in the target, bytes). Raises StateError if the two versions differ."""
    if _expected(source, part) != _expected(target, part):
        raise StateError(f"its {part} part differs between the nodes")
    found = []
    for source_slice, target_slice in zip(_sections(source, part), _sections(target, part), strict=True):
        size = source_slice.stop - source_slice.start
        found += [(source_slice.start + at, target_slice.start + at, min(CHUNK, size - at)) for at in range(0, size, CHUNK)]
    return found


def repairable(shm: Path, rank: int, step: int) -> tuple[Path, Header] | None:
    """Return the slot of ``step`` if its own part is sound, so that only the shared part must be replaced."""
    return next(
        ((path, h) for _, _, path, h in headers(shm, [rank]) if h.complete and h.step == step and sound(path, h, OWN)),
        None,
    )


def take_slot(shm: Path, rank: int, offered: Header) -> tuple[Path, Header]:
    """Prepare a slot for a received snapshot: the one with the same step, else the least valuable. Raises OSError if there is no room."""
    known = list(headers(shm, [rank]))
    same = [path for _, _, path, h in known if h.step == offered.step]
    oldest = sorted((h.complete, h.sequence, path) for _, _, path, h in known if not h.pinned)
    path = same[0] if same else oldest[0][2] if oldest else slot_path(shm, rank, 0)
    header = replace(offered, pinned=False, sequence=max([h.sequence for _, _, _, h in known if h.sound], default=0) + 1)
    begin(path, header, whole=True)
    return path, header


def begin(path: Path, header: Header, whole: bool) -> None:
    """Write a file that has only its header and is not COMPLETE. ``whole``: reserve all its memory now, not as data arrives."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.pwrite(fd, replace(header, state=WRITING).pack(), 0)
        if whole:
            os.posix_fallocate(fd, 0, header.end)
        else:
            os.ftruncate(fd, header.end)
    finally:
        os.close(fd)


def put(path: Path, at: int, data: Any) -> None:
    """Write ``data`` at an offset. Raises OSError."""
    with open(path, "r+b", buffering=0) as file:
        file.seek(at)
        view = memoryview(data)
        while view:
            view = view[file.write(view) :]


def finish(path: Path, header: Header, parts: Sequence[str]) -> bool:
    """Verify the received parts and make the file COMPLETE or OWN_ONLY. Returns False, and leaves it as it is, if one is damaged."""
    if not all(sound(path, header, part) for part in parts):
        return False
    put(path, 0, replace(header, state=COMPLETE if SHARED in parts else OWN_ONLY).pack())
    return True


def finish_unshared(path: Path, header: Header) -> bool:
    """Complete a snapshot that has only its own part. Returns False if its shared part was not empty."""
    for section, data in zip(header.shared_sections(), nothing_shared(), strict=True):
        size = section.stop - section.start
        put(path, section.start, data[:size])
    return finish(path, header, [OWN, SHARED])


def _slot(shm: Path, rank: int, step: int) -> tuple[Path, Header]:
    for _, _, path, header in headers(shm, [rank]):
        if header.complete and header.step == step:
            return path, header
    raise StateError(f"there is no complete snapshot of rank {rank} at step {step} in {shm}")


def _names(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except FileNotFoundError:
        return []


def _sections(header: Header, part: str) -> tuple[slice, slice]:
    return header.shared_sections() if part == SHARED else header.own_sections()


def _expected(header: Header, part: str) -> tuple[int, int, int]:
    """Return the sizes and the checksum in the header for a part."""
    if part == SHARED:
        return header.shared_arrays, header.shared_text, header.shared_xxh3
    return header.own_arrays, header.own_text, header.own_xxh3


def sound(path: Path, header: Header, part: str) -> bool:
    """Return whether a part matches the checksum in its header."""
    try:
        with map_slot(path, header) as data:
            return view_of(header, data).part(Part(part)).is_sound(_expected(header, part)[2])
    except (StateError, OSError):
        return False
