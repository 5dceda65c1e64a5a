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
from typing import Any

WORDS = 1 << 21  # per chunk; its keys and its products take 16 MiB of the device each
SEED = 0x4B53  # of the keys, so that ranks can compare their fingerprints


def fingerprint_tensors(tensors: Mapping[int, Any]) -> dict[int, Hashable]:
    """Return the fingerprints of those tensors that can have one.

    It runs on the current stream, and waits once for each device.
    """
    torch = sys.modules["torch"]
    by_device: dict[Any, dict[int, Any]] = defaultdict(dict)
    for key, tensor in tensors.items():
        words = _words(tensor)
        if words is not None:
            by_device[tensor.device][key] = words.split(WORDS)
    found: dict[int, Hashable] = {}
    for device, chunked in by_device.items():
        try:
            keys = _keys(device)
            sums = iter(
                torch.stack(
                    [
                        (chunk * keys[: len(chunk)]).sum()
                        for chunks in chunked.values()
                        for chunk in chunks
                    ]
                ).tolist()
            )
        except torch.OutOfMemoryError:  # a download needs no memory on the device
            continue
        found |= {
            key: (tensors[key].stride(), *(next(sums) for _ in chunks))
            for key, chunks in chunked.items()
        }
    return found


def _words(tensor: Any) -> Any:
    """Return the tensor's memory as a vector of integers.

    Return None if it has gaps, or does not hold the values as they are.
    """
    torch = sys.modules["torch"]
    # Such as channels_last.
    dense = tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    if not dense.is_contiguous() or dense.is_neg() or dense.is_conj():
        return None
    data = dense.view(-1).view(torch.uint8)
    return data if len(data) % 4 or data.storage_offset() % 4 else data.view(torch.int32)


@cache
def _keys(device: Any) -> Any:
    import numpy as np

    # The script's generators stay untouched.
    keys = np.random.default_rng(SEED).integers(-(2**63), 2**63, WORDS, np.int64) | 1
    return sys.modules["torch"].from_numpy(keys).to(device)
