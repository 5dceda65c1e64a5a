"""Which samples prove that NaN has ruined the weights."""

from math import inf, nan

import numpy as np
import pytest

from keepstep.snapshot.sketch import NanWatch, ReadingKind, SampleReading


@pytest.mark.parametrize(
    ("kinds", "samples", "is_ruined"),
    [
        pytest.param("www", [(1, 1, 1), (2, 2, nan)], True, id="one weight turns NaN"),
        pytest.param("ww", [(nan, nan)], True, id="all weights are NaN from the first step"),
        pytest.param("ww", [(1, nan), (2, nan)], False, id="a parameter that was never initialized"),
        pytest.param("waa", [(1, 1, 1), (2, nan, nan)], False, id="only buffers turn NaN"),
        pytest.param("ww", [(1, 1), (2, -inf)], False, id="a mask with minus infinity"),
        pytest.param("aa", [(1, 1), (nan, nan)], True, id="all arrays of a plain tree turn NaN"),
        pytest.param("aaa", [(1, 1, 1), (1, 1, 2), (1, 1, nan)], True, id="an adapter beside frozen arrays"),
        pytest.param("aa", [(1, 1), (2, 2), (3, nan)], False, id="an empty evaluation"),
        pytest.param("aa", [(1, nan), (1, 2), (1, nan)], False, id="a buffer is reset before the first update"),
        pytest.param("aa", [(1, 1), (nan, nan), (1, 1)], False, id="finite values replace NaN"),
        pytest.param("aaa", [(1, 1, 1), (1, nan, nan), (1,)], True, id="a partial sample clears nothing"),
        pytest.param("a", [(nan,), (nan,)], None, id="nothing to compare"),
    ],
)
def test_whether_the_last_sample_shows_ruined_weights(kinds: str, samples: list[tuple[float, ...]], is_ruined: bool | None) -> None:
    """``kinds`` has a letter for each tensor: w for a weight, a for another array. A sample has a value for each tensor."""
    watch, kind_of = NanWatch(), {"w": ReadingKind.WEIGHT, "a": ReadingKind.ARRAY}
    for values in samples:
        found = watch.is_ruined(
            {str(n): SampleReading(kind_of[kinds[n]], np.full(8, value, float), 1e-7) for n, value in enumerate(values)}
        )
    assert found is is_ruined
