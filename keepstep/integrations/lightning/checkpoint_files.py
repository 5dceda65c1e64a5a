"""Finds out whether Lightning can load one of its own checkpoints.

It writes shards in place, so a kill may leave any of them cut off.
"""

from __future__ import annotations

from pathlib import Path
from pickle import UnpicklingError
from zipfile import is_zipfile


def is_intact(path: Path, ranks: int) -> bool:
    """Whether this node sees the whole checkpoint: one file, or a folder from DeepSpeed or FSDP."""
    if not path.is_dir():
        return is_zipfile(path)
    if not all(map(is_zipfile, path.rglob("*.pt"))):
        return False
    tag = path / "latest"
    if tag.exists():  # DeepSpeed writes it last. Without ZeRO, it has no file per rank
        return (
            tag.stat().st_size > 0 and not 0 < len(list(path.glob("*/*_optim_states.pt"))) < ranks
        )
    return (path / "meta.pt").exists() and _has_all_shards(path)


def _has_all_shards(path: Path) -> bool:
    # The fallback must also load with a torch that lacks it.
    from torch.distributed.checkpoint import FileSystemReader

    try:
        pieces = FileSystemReader(path).read_metadata().storage_data.values()
        sizes = {file.name: file.stat().st_size for file in path.iterdir()}
    except (OSError, EOFError, UnpicklingError):
        return False
    return all(piece.offset + piece.length <= sizes.get(piece.relative_path, 0) for piece in pieces)
