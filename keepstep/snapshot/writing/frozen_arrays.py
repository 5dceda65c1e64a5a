"""Learns from their bytes which large arrays are frozen, so that a snapshot can skip them.

Flags cannot tell: a teacher without gradients is updated through ``.data``, and JAX has no flags.
An array is frozen once two snapshots have found the same bytes in it. After its first change, it is
never frozen again in this process. None of this moves an array in its slot.

On an accelerator, a fingerprint shows a change without a download. It has one number for each chunk
of a tensor: the sum of its 32-bit words, each times the random odd key of its position, modulo
2**64. This is multilinear hashing (Lemire and Kaser, "Strongly universal string hashing is fast",
2014). Integer sums are exact in any order. A change of one word always shows, and any other change
is missed with a probability of at most 2**-32.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import torch


class ArrayContent(NamedTuple):
    """Stands for the bytes of an array.

    ``checksums`` are comparable only at the same ``place``, which is (start, end) in the image.
    """

    place: tuple[int, int]
    checksums: bytes


class FrozenArrayDetector:
    """Learns from a rank's snapshots which of its large arrays are frozen.

    ``paths`` are the frozen ones, and may begin with those that an earlier generation has found.
    ``changing`` are those that have changed at least once.
    """

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self.paths = set(paths)
        self.changing: set[str] = set()
        # Both have a (content, fingerprint) by path. Two snapshots in a row confirm such a pair.
        self._last_observed: dict[str, tuple[ArrayContent, Hashable]] = {}
        self._confirmed: dict[str, tuple[ArrayContent, Hashable]] = {}

    def observe(self, path: str, content: ArrayContent, fingerprint: Hashable = None) -> None:
        """Note what a snapshot has found in an array.

        ``fingerprint`` is the one that was taken on its device, if any.
        """
        last_content, last_fingerprint = self._last_observed.get(path, (None, None))
        # Trust a fingerprint to stand for a content only after two snapshots in a row have seen
        # that pair. The script may write between the fingerprint and the download.
        if (last_content, last_fingerprint) == (content, fingerprint):
            self._confirmed[path] = content, fingerprint
        self._last_observed[path] = content, fingerprint
        if last_content == content:
            self.paths.add(path)
        # Different checksums prove a change only if the array has kept its byte range (``place``)
        # in the snapshot. Checksums of different ranges cannot be compared.
        elif last_content is not None and last_content.place == content.place:
            self.paths.discard(path)
            self.changing.add(path)

    def content_of(self, path: str, fingerprint: Hashable) -> ArrayContent | None:
        """Return the content of the array with this fingerprint, or None if it is not known."""
        content, confirmed_fingerprint = self._confirmed.get(path, (None, None))
        return content if confirmed_fingerprint == fingerprint else None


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
