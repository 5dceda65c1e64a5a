"""Reduces all values of an array to one number, so that two copies can be compared.

An array on the host gets its checksum, the *digest*. A tensor on an accelerator gets a
*fingerprint*, which needs no download. Its bytes are read as a square of 64-bit words, and each row
and each column is summed, modulo 2**64. Integer sums are exact in any order, so a copy on the host
has the same fingerprint. A change of up to three words always shows. A larger one goes unseen only
if it cancels out in every row and in every column.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from keepstep.protocol.verification import digest_bytes
from keepstep.snapshot.layout import LARGE
from keepstep.state.arrays import host_bytes
from keepstep.state.tree import is_torch_tensor

if TYPE_CHECKING:
    import torch

WORD_BYTES = 8
FREED = "the array's memory was freed"


def fingerprint_tensors(tensors: Mapping[int, torch.Tensor]) -> dict[int, int]:
    """Return the fingerprints of tensors, under the same indices.

    It runs on the current stream, and waits once for each device. It leaves out the tensors of a
    device that has no memory for the sums.
    """
    indices_by_device = defaultdict(list)
    for index, tensor in tensors.items():
        indices_by_device[tensor.device].append(index)
    fingerprints: dict[int, int] = {}
    for indices in indices_by_device.values():
        torch = sys.modules["torch"]
        try:
            summaries = [_summarize(tensors[index]) for index in indices]
            downloaded = torch.cat(summaries).cpu()
        except torch.OutOfMemoryError:
            continue
        pieces = downloaded.split([len(summary) for summary in summaries])
        fingerprints |= dict(zip(indices, map(digest_on_host, pieces), strict=True))
    return fingerprints


def _summarize(tensor: torch.Tensor) -> Any:
    """Return as bytes the sums of a tensor's rows and columns, and the rest beyond that square."""
    torch = sys.modules["torch"]
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    data = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
    if len(data) < LARGE:
        return data
    if data.storage_offset() % WORD_BYTES:
        data = data.clone()
    # An odd side lets a change show that is the same in all words, such as a flipped sign.
    side = (math.isqrt(len(data) // WORD_BYTES) - 1) | 1
    square_bytes = side * side * WORD_BYTES
    square = data[:square_bytes].view(torch.int64).view(side, side)
    sums = [square.sum(axis).view(torch.uint8) for axis in (0, 1)]
    return torch.cat([*sums, data[square_bytes:]])


def digest_on_host(array: Any) -> int:
    """Return the digest of an array's elements. Raises ValueError if its memory was freed."""
    import numpy as np

    if 0 in array.shape:
        return digest_bytes(b"")
    if is_torch_tensor(array):
        if not array.untyped_storage().nbytes():  # a view with an offset still has an address
            raise ValueError(FREED)
        # Hash the tensor's memory directly if its layout allows that. Otherwise make a dense copy.
        data = host_bytes(array)
        if data:
            return digest_bytes(data)
        dense = array.detach().cpu().resolve_conj().resolve_neg().contiguous()
    else:
        dense = np.ascontiguousarray(array)
    data = host_bytes(dense)
    if not data:
        raise ValueError(FREED)
    return digest_bytes(data)
