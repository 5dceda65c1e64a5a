"""Finds out whether Lightning can load one of its own checkpoints.

It writes shards in place, so a kill may leave any of them cut off.
"""

from __future__ import annotations

from pathlib import Path
from pickle import UnpicklingError
from zipfile import is_zipfile


def is_intact(path: Path, ranks: int) -> bool:
    """Whether this node sees the whole checkpoint: one file, or a folder from DeepSpeed or FSDP."""
    # torch.save writes a zip file, whose index is at its end. So a file that is cut off fails
    # ``is_zipfile``.
    if not path.is_dir():
        return is_zipfile(path)
    if not all(map(is_zipfile, path.rglob("*.pt"))):
        return False
    deepspeed_tag = path / "latest"  # DeepSpeed writes it last
    if deepspeed_tag.exists():
        if deepspeed_tag.stat().st_size == 0:
            return False
        # With ZeRO, each rank has such a file. Without it, there are none.
        rank_files = len(list(path.glob("*/*_optim_states.pt")))
        return rank_files == 0 or rank_files >= ranks
    # An FSDP checkpoint has the shards, and the rest of Lightning's state in meta.pt.
    return (path / "meta.pt").exists() and _has_all_shards(path)


def _has_all_shards(path: Path) -> bool:
    """Whether the files of a distributed checkpoint are as long as its metadata says."""
    # Import it late, because the fallback must also load with a torch that lacks it.
    from torch.distributed.checkpoint import FileSystemReader

    try:
        pieces = FileSystemReader(path).read_metadata().storage_data.values()
        sizes = {file.name: file.stat().st_size for file in path.iterdir()}
    except (OSError, EOFError, UnpicklingError):
        return False
    return all(piece.offset + piece.length <= sizes.get(piece.relative_path, 0) for piece in pieces)
