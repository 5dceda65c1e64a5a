"""Digests every byte of a state, so that ranks can be compared. Tensors on an accelerator stay there."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keepstep.protocol.replicas import digest_bytes
from keepstep.snapshot.copying import host_bytes
from keepstep.snapshot.fingerprint import fingerprints
from keepstep.snapshot.tree import is_torch, spec_of

FREED = "the array's memory was freed"


def digest_arrays(leaves: Sequence[tuple[str, Any]]) -> tuple[dict[str, int], int]:
    """Return (a digest by path, how many were taken on a device). Raises StateError for an array that no snapshot can hold."""
    filled = [(path, array) for path, array in leaves if spec_of(path, array).size]
    on_devices = {index: array for index, (_, array) in enumerate(filled) if is_torch(array) and not array.is_cpu}
    found = fingerprints(on_devices) if on_devices else {}
    digests = {}
    for index, (path, array) in enumerate(filled):
        digests[path] = digest_bytes(repr(found[index]).encode()) if index in found else _digest_on_host(array)
    return digests, len(found)


def _digest_on_host(array: Any) -> int:
    import numpy as np

    if is_torch(array) and not array.untyped_storage().nbytes():  # a view with an offset still has an address
        raise ValueError(FREED)
    if is_torch(array) and (data := host_bytes(array)):
        return digest_bytes(data)
    dense = array.detach().cpu().resolve_neg().contiguous() if is_torch(array) else np.ascontiguousarray(array)
    if not (data := host_bytes(dense)):
        raise ValueError(FREED)
    return digest_bytes(data)
