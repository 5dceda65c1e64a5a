"""Tells whether tensors on an accelerator have changed, without downloading them.

A fingerprint has one number for each chunk of a tensor: the sum of its 32-bit words, each times the
random odd key of its position, modulo 2**64. This is multilinear hashing (Lemire and Kaser,
"Strongly universal string hashing is fast", 2014). Integer sums are exact in any order. A change of
one word always shows, and any other change is missed with a probability of at most 2**-32.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Hashable, Mapping
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch

WORDS = 1 << 21  # per chunk; its keys and its products take 16 MiB of the device each
SEED = 0x4B53  # of the keys, so that ranks can compare their fingerprints


def fingerprint_tensors(tensors: Mapping[int, torch.Tensor]) -> dict[int, Hashable]:
    """Return the fingerprints of those tensors that can have one, under the same indices.

    It runs on the current stream, and waits once for each device.
    """
    torch = sys.modules["torch"]
    chunks_by_device: dict[Any, dict[int, Any]] = defaultdict(dict)
    for index, tensor in tensors.items():
        words = _view_as_words(tensor)
        if words is not None:
            chunks_by_device[tensor.device][index] = words.split(WORDS)
    fingerprints: dict[int, Hashable] = {}
    for device, chunks_by_index in chunks_by_device.items():
        all_chunks = [chunk for chunks in chunks_by_index.values() for chunk in chunks]
        try:
            keys = _position_keys(device)
            sums = torch.stack(
                [(chunk * keys[: len(chunk)]).sum() for chunk in all_chunks]
            ).tolist()
        except torch.OutOfMemoryError:  # then download them, which needs no memory on the device
            continue
        remaining_sums = iter(sums)
        for index, chunks in chunks_by_index.items():
            # The sums follow the order of memory, so the strides belong to the fingerprint too.
            fingerprints[index] = (tensors[index].stride(), *islice(remaining_sums, len(chunks)))
    return fingerprints


def _view_as_words(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return the tensor's memory as a vector of 32-bit words, or of bytes if it is not aligned.

    Return None if the memory has gaps, or if it differs from the tensor's values because PyTorch
    applies a negation or conjugation only lazily.
    """
    torch = sys.modules["torch"]
    # Put the axes in the order of memory, so that a layout such as channels_last is contiguous.
    axes = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    dense = tensor.detach().permute(axes)
    if not dense.is_contiguous() or dense.is_neg() or dense.is_conj():
        return None
    data = dense.view(-1).view(torch.uint8)
    has_whole_words = len(data) % 4 == 0 and data.storage_offset() % 4 == 0
    return data.view(torch.int32) if has_whole_words else data


@cache
def _position_keys(device: torch.device) -> Any:
    """Return a tensor with the random odd key of each position in a chunk."""
    import numpy as np

    # The script's generators stay untouched.
    keys = np.random.default_rng(SEED).integers(-(2**63), 2**63, WORDS, np.int64) | 1
    return sys.modules["torch"].from_numpy(keys).to(device)
