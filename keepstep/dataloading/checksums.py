"""Checksums of a stream's samples. They show whether a seek has reached the right place."""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch

from keepstep.state.tree import StateError


class SeekFailed(StateError):
    """After a seek, a stream gave other samples than before."""

    def __init__(self, *_: Any) -> None:  # a loader's worker passes its traceback
        super().__init__(
            "KeepStep: The stream does not fit the state that the script has loaded into it. "
            "Keep its files and seed unchanged"
        )


def update_checksum(value: Any, checksum: int) -> int:
    """Add the texts, numbers, arrays and images of a sample to ``checksum``.

    First turn mappings, tensors, arrays and images into lists or bytes. Then hash plain values at
    once, and other lists item by item. Objects of any other type are left out.
    """
    if isinstance(value, Mapping):
        value = list(value.values())
    elif isinstance(value, torch.Tensor) and value.layout is torch.strided and not value.is_nested:
        stride = value.numel() // 256 | 1  # an odd stride that samples a few hundred elements
        value = value.flatten()[::stride].tolist()
    elif hasattr(value, "tobytes"):
        with suppress(OSError):  # a damaged image, which the stream may filter out later
            holds_objects = getattr(value, "dtype", None) == "O"  # its bytes are only addresses
            value = value.tolist() if holds_objects else value.tobytes()
    if isinstance(value, list | tuple) and not set(map(type, value)) <= {int, float, str}:
        for item in value:
            checksum = update_checksum(item, checksum)
        return checksum
    is_plain = type(value) in (list, tuple, int, float, str, bytes)
    # Use version 2 of marshal's format, because later ones depend on reference counts.
    return zlib.crc32(marshal.dumps(value, 2), checksum) if is_plain else checksum
