"""Which arrays of a checkpoint count as NaN."""

import numpy as np
import pytest

from keepstep.state.tree import LeafSpec
from workers.checkpoint.writer import nan_bytes


@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "bfloat16"])
@pytest.mark.parametrize(("value", "found"), [(np.nan, True), (-np.nan, True), (np.inf, False), (-np.inf, False), (-1.5, False)])
def test_only_nan_counts_in_every_float_type(dtype: str, value: float, found: bool) -> None:
    """Attention masks are full of -inf."""
    values = np.array([0, value, 1], "float32")
    data = (values.view("<u2")[1::2] if dtype == "bfloat16" else values.astype(dtype)).tobytes()
    assert nan_bytes([LeafSpec("w", "torch", dtype, (3,), len(data))], {"w": memoryview(data)}) == len(data) * found
