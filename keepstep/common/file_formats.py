"""Tells from its structure whether a file was written to its end.

Nothing is unpickled, and only headers and ends are read.
"""

from __future__ import annotations

import json
import os
import zipfile
from typing import BinaryIO

MAX_JSON_BYTES = 16 << 20
_ZIP_MAGIC = b"PK\x03\x04"  # torch.save, .keras and .npz


def is_complete_file(file: BinaryIO, name: str) -> bool | None:
    """Return whether a file was written to its end; None if the format cannot tell.

    Raises OSError.
    """
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    head = file.read(8)
    if head.startswith(_ZIP_MAGIC):
        return _check_zip(file)
    if name.endswith(".safetensors"):
        return _check_safetensors(file, int.from_bytes(head, "little"), size)
    if name.endswith(".json") and head.startswith((b"{", b"[")) and size <= MAX_JSON_BYTES:
        return _check_json(head + file.read(size))
    return None


def _check_zip(file: BinaryIO) -> bool | None:
    try:
        return zipfile.is_zipfile(file)  # looks for the record that is written last
    except zipfile.BadZipFile:
        return None


def _check_safetensors(file: BinaryIO, header_bytes: int, file_bytes: int) -> bool | None:
    """Return whether the file holds all data that its header lists; None for a huge header.

    The file is positioned after its first 8 bytes, which give ``header_bytes``.
    """
    if header_bytes > MAX_JSON_BYTES:
        return None
    try:
        header = json.loads(file.read(header_bytes))
        data_ends = [
            int(entry["data_offsets"][1]) for key, entry in header.items() if key != "__metadata__"
        ]
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        return False
    return file_bytes >= 8 + header_bytes + max(data_ends, default=0)


def _check_json(data: bytes) -> bool | None:
    """Return True for one whole JSON value, False for a cut-off one, and None if unsure."""
    try:
        text = data.decode(errors="replace").rstrip()
        _, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):
        # Text that ends with a bracket may be complete, but in Python's notation.
        return None if data.rstrip().endswith((b"}", b"]")) else False
    return True if end == len(text) else None  # a log has more values, and may end anywhere
