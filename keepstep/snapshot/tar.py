"""Finds the files in the tar of a checkpoint. It loads no NumPy, because servers and coordinators use it too."""

from __future__ import annotations

import tarfile
from typing import IO

from keepstep.snapshot.format import MANIFEST
from keepstep.snapshot.tree import StateError


def tar_members(file: IO[bytes]) -> dict[str, tuple[int, int]]:
    """Return (offset, size) in bytes of each file in the tar of one checkpoint, by name. Raises StateError."""
    try:
        with tarfile.open(fileobj=file, mode="r:") as tar:
            members = [member for member in tar if member.isfile()]
    except tarfile.TarError as error:
        raise StateError(f"it is not a complete tar file ({error}). Download it again, or unpack it if it is compressed") from error
    names = [member.name.rpartition("/")[2] for member in members]
    if names.count(MANIFEST) > 1:
        raise StateError("this tar file holds several checkpoints. Unpack it, and use the folder of one")
    return {name: (member.offset_data, member.size) for name, member in zip(names, members, strict=True)}
