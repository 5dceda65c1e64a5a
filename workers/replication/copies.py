"""Copies: the snapshots in a node's memory that are not in the slots of its ranks.

A copy is the file ``copies-<step>/snap-<rank>-0``, in the format of a slot. It comes from a
slot of an earlier set of active nodes, or from another node for a resize. One with only
the rank's own part is sparse. Copies are verified when they are used.

A slot is a file in which a rank of this node keeps a snapshot. The own part of a snapshot is
rank-local, and a whole one also has the part that all ranks share.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
import shutil
from collections.abc import Collection
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.formats.slots import (
    COMPLETE,
    OWN_ONLY,
    copy_path,
    read_header,
)
from workers.contract.agent_messages import SnapshotCopy

KEPT_STEPS = 2  # as many as a rank's slots hold
_FOLDER = re.compile(r"copies-(\d+)")
_FILE = re.compile(r"snap-(\d+)-\d")


def list_copies(shm: Path) -> tuple[SnapshotCopy, ...]:
    """List the copies on this node, without verifying them."""
    # Build the pattern ``<shm>/copies-*/snap-*-0``. A folder of copies names its files as ``shm``
    # does.
    folders = NodeFiles(Path(glob.escape(str(shm)))).copies("*")
    pattern = str(NodeFiles(folders).snapshot("*", 0))
    copies = []
    for path in map(Path, glob.glob(pattern)):
        header = read_header(path)
        if not header or not header.valid or header.state not in (COMPLETE, OWN_ONLY):
            continue
        if path == copy_path(shm, header.rank, header.step):  # its header agrees with its name
            copies.append(
                SnapshotCopy(header.rank, header.step, header.complete, header.world_size)
            )
    return tuple(sorted(copies, key=lambda copy: (copy.step, copy.rank)))


def convert_slots_to_copies(shm: Path, ranks: Collection[int], world_size: int) -> None:
    """After a change of nodes, turn the slots that no longer belong to ``ranks`` into copies.

    Those are the slots of other ranks, and those from another ``world_size``. Incomplete slots of
    other ranks are removed. Call it while no rank runs.
    """
    for name in _list_names(shm):
        match = _FILE.fullmatch(name)
        if not match:
            continue
        path = shm / name
        rank = int(match[1])
        header = read_header(path)
        if header is None or not header.complete or header.rank != rank:
            if rank not in ranks:
                path.unlink()
        elif rank not in ranks or header.world_size != world_size:
            target = copy_path(shm, rank, header.step)
            target.parent.mkdir(mode=0o700, exist_ok=True)
            os.replace(path, target)


def prune_copies(shm: Path, ranks: Collection[int], world_size: int, step: int) -> None:
    """Remove the copies that are of no use once all ranks can restore ``step``.

    That is all but the KEPT_STEPS newest up to ``step``. Of those that ``convert_slots_to_copies``
    has set aside, only ``step`` itself may stay.
    """
    up_to_step = {copy.step for copy in list_copies(shm) if copy.step <= step}
    reassigned = _list_reassigned_steps(shm, ranks, world_size) - {step}
    useful = up_to_step - reassigned
    kept = set(sorted(useful)[-KEPT_STEPS:])
    _remove_steps(shm, _list_folder_steps(shm) - kept)


def drop_reassigned_copies(shm: Path, ranks: Collection[int], world_size: int) -> None:
    """Remove the copies from before a change of nodes, once the ranks have newer snapshots."""
    _remove_steps(shm, _list_reassigned_steps(shm, ranks, world_size))


def _list_reassigned_steps(shm: Path, ranks: Collection[int], world_size: int) -> set[int]:
    """Return the steps of the copies from before a change of nodes.

    These are from another ``world_size``, or are whole snapshots of ranks that now run elsewhere.
    """
    return {
        copy.step
        for copy in list_copies(shm)
        if copy.world_size != world_size or (copy.whole and copy.rank not in ranks)
    }


def _list_folder_steps(shm: Path) -> set[int]:
    """Return the steps that have a folder of copies, whether these are valid or not."""
    matches = map(_FOLDER.fullmatch, _list_names(shm))
    return {int(match[1]) for match in matches if match}


def _remove_steps(shm: Path, steps: set[int]) -> None:
    for step in steps:
        shutil.rmtree(NodeFiles(shm).copies(step), ignore_errors=True)


def _list_names(folder: Path) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return os.listdir(folder)
    return []
