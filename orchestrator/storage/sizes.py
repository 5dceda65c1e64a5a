"""Adds up the files in a job's folder."""

from contextlib import suppress

from keepstep.snapshot.checkpoint_format import FOLDER
from workers.files.tree import walk_files
from workers.storage.folders import LISTING_BYTES, LocalFolder, RemoteFolder
from workers.system.memory_budget import ListTooLarge, MemoryBudget

BLOCK_BYTES = 512  # of ``st_blocks``


def measure_folder(folder: LocalFolder | RemoteFolder) -> tuple[int, int]:
    """Return the bytes of the checkpoints, and of all else. Raises OSError, Untrusted."""
    if isinstance(folder, RemoteFolder):
        checkpoint_bytes = folder.child(FOLDER).total_bytes()
        return checkpoint_bytes, max(0, folder.total_bytes() - checkpoint_bytes)
    others = [name for name, _ in folder.entries(MemoryBudget(folder.url, LISTING_BYTES))]
    return _add_up(folder, [FOLDER]), _add_up(folder, sorted(set(others) - {FOLDER}))


def _add_up(folder: LocalFolder, names: list[str]) -> int:
    """Return the space that entries take on the disk. It stops after about 200,000 files."""
    budget = MemoryBudget(folder.url, LISTING_BYTES)
    blocks_by_inode = {}  # so that hard links count once
    with suppress(ListTooLarge):
        for name in names:
            for _, info in walk_files(folder, name, budget):
                blocks_by_inode[info.st_ino] = info.st_blocks
    return BLOCK_BYTES * sum(blocks_by_inode.values())
