"""What the benchmarks need for their 95 % confidence intervals."""

_STUDENT_T = {1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776, 5: 2.571, 6: 2.447, 7: 2.365, 9: 2.262, 14: 2.145, 19: 2.093, 29: 2.045}


def student_t(degrees_of_freedom: int) -> float:
    """Return half the interval's width in standard errors. Between the table's entries, it is a little too large."""
    return min(t for degrees, t in _STUDENT_T.items() if degrees <= degrees_of_freedom)
