"""Proves that a thread's copy of a snapshot has the values that the state had in ``run.step``.

"Steady" tensors are those that only an optimizer's update should change, so a thread can copy them
until that update. All other arrays are cloned at once. A script can still write to a steady tensor
from any stream or kernel. So we read all its values before training goes on, and again in the copy.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from keepstep.snapshot.writing.device_to_host import synchronize
from keepstep.snapshot.writing.fingerprints import digest_on_host, fingerprint_tensors
from keepstep.snapshot.writing.slot_file import SnapshotDraft

if TYPE_CHECKING:
    import torch


# How much we may clone. Clones take time, and memory on the device.
CLONED_SHARE = 1 / 8  # of the steady bytes
MIN_CLONED_BYTES = 1 << 20  # this much is always allowed
MAX_CLONED_BYTES = 256 << 20


def find_steady_arrays(draft: SnapshotDraft, steady: Sequence[torch.Tensor]) -> set[int]:
    """Return the indices of the draft's arrays that lie at the address of a ``steady`` tensor.

    Return none if the other arrays are too large to clone.
    """
    addresses = {tensor.data_ptr() for tensor in steady}
    indices = {
        i
        for i, spec in enumerate(draft.specs)
        if spec.kind == "torch" and spec.size and draft.arrays[i].data_ptr() in addresses
    }
    steady_bytes = sum(draft.specs[i].size for i in indices)
    cloned_bytes = sum(spec.size for spec in draft.specs) - steady_bytes
    allowed_bytes = min(max(steady_bytes * CLONED_SHARE, MIN_CLONED_BYTES), MAX_CLONED_BYTES)
    return indices if cloned_bytes <= allowed_bytes else set()


class MutationGuard:
    """Records the values of a draft's steady arrays, to check their copies later.

    Create it under ``no_grad``. It waits for the draft's devices, and raises RuntimeError if they
    have no memory for the clones. ``arrays`` are the ones to copy: aliases and clones.
    """

    def __init__(self, draft: SnapshotDraft, steady_indices: set[int]) -> None:
        self._draft = draft
        synchronize(draft.devices)  # the script may still write on streams that we don't know
        # An alias keeps the memory alive, even after ``tensor.data = other``.
        steady = {i: draft.arrays[i].detach() for i in sorted(steady_indices)}
        self.arrays = [
            steady[i] if i in steady else _clone(array) for i, array in enumerate(draft.arrays)
        ]
        self._addresses = sorted(tensor.data_ptr() for tensor in steady.values())
        self._fingerprints = fingerprint_tensors(
            {i: tensor for i, tensor in steady.items() if not tensor.is_cpu}
        )
        self._digests = {
            i: digest_on_host(tensor) for i, tensor in steady.items() if i not in self._fingerprints
        }
        synchronize(draft.devices)  # those streams would not wait for the clones

    def overlaps(self, start: int, end: int) -> bool:
        """Whether a steady tensor begins between these addresses.

        It must be fast, because fully_shard asks twice per parameter and step.
        """
        return bisect_left(self._addresses, start) < bisect_left(self._addresses, end)

    def find_change(self) -> str | None:
        """Return the path of a tensor whose copy in the filled slot has other values, or None."""
        copies = self._draft.targets()
        found = fingerprint_tensors({i: copies[i] for i in self._fingerprints})
        found |= {i: digest_on_host(copies[i]) for i in self._digests}
        expected = self._fingerprints | self._digests
        changed = (i for i in sorted(expected) if found.get(i) != expected[i])
        return next((self._draft.specs[i].path for i in changed), None)


def _clone(array: Any) -> Any:
    return array.clone() if hasattr(array, "clone") else array.copy()
