"""Recognizes a state that NaN has ruined, so that a retry does not continue from it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from keepstep.snapshot.format import NodeShare
from keepstep.snapshot.tree import LeafSpec, safetensors_type

SAMPLE_BYTES = 16_384  # of each array; an update with NaN gradients fills whole arrays
RUINED_SHARE = 0.1  # of all bytes; smaller arrays may use NaN for "no value yet"
# Element type -> bytes, and the bits of infinity. Without the sign, all larger patterns are NaN.
_INFINITY = {"F64": (8, 0x7FF << 52), "F32": (4, 0xFF << 23), "F16": (2, 0x1F << 10), "BF16": (2, 0xFF << 7)}


def nan_bytes(specs: Iterable[LeafSpec], arrays: Mapping[str, memoryview]) -> int:
    """Return the total size in bytes of the arrays that have a NaN near their start."""
    floats = ((spec, _INFINITY.get(safetensors_type(spec) or "")) for spec in specs)
    return sum(spec.size for spec, bits in floats if bits and _has_nan(arrays[spec.path], *bits))


def _has_nan(data: memoryview, width: int, infinity: int) -> bool:
    bits = np.frombuffer(data[:SAMPLE_BYTES], f"<u{width}")
    return bool(((bits & ((1 << 8 * width - 1) - 1)) > infinity).any())


def is_ruined(shares: Sequence[NodeShare]) -> bool:
    """Return whether arrays with NaN make up a notable part of a checkpoint's current stage.

    A retry must not continue from such a state. Metrics cannot prove that: one may be NaN or
    infinite on purpose, and a script may raise an error before it reports a NaN loss."""
    return sum(share.nan_bytes for share in shares) > RUINED_SHARE * sum(share.stage_bytes for share in shares)
