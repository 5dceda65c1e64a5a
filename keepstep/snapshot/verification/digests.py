"""Digests of whole arrays, with which we compare replicas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keepstep.protocol.replicas import digest_bytes
from keepstep.snapshot.transfer.fingerprint import fingerprint_tensors
from keepstep.snapshot.transfer.host_copy import host_bytes
from keepstep.state.tree import describe_leaf, is_torch_tensor

FREED = "the array's memory was freed"


def digest_arrays(leaves: Sequence[tuple[str, Any]]) -> tuple[dict[str, int], int]:
    """Return (a digest by path, how many were taken on a device).

    Raises StateError for an array that no snapshot can hold.
    """
    nonempty = [(path, array) for path, array in leaves if describe_leaf(path, array).size]
    # Reduce a tensor on a device to a small fingerprint there, instead of copying it to the host.
    on_devices = {
        index: array
        for index, (_, array) in enumerate(nonempty)
        if is_torch_tensor(array) and not array.is_cpu
    }
    fingerprints = fingerprint_tensors(on_devices) if on_devices else {}
    digests = {}
    for index, (path, array) in enumerate(nonempty):
        if index in fingerprints:
            digests[path] = digest_bytes(repr(fingerprints[index]).encode())
        else:
            digests[path] = digest_on_host(array)
    return digests, len(fingerprints)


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
