"""Seeded mutations of bytes and JSON values. The same seed gives the same input, so a failure can be repeated."""

import json
import random
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

input_counts = pytest.mark.parametrize(
    "count", [pytest.param(300, marks=pytest.mark.slow), pytest.param(100_000, marks=[pytest.mark.soak, pytest.mark.timeout(0)])]
)

INTEGERS = [0, 1, -1, 2, 255, 65_536, 2**31 - 1, 2**31, -(2**31) - 1, 2**53, 2**63 - 1, 2**63, -(2**63), 2**64, 10**400]
FLOATS = [0.0, -0.0, 0.5, -1.5, 5e-324, 1e-300, 1e12, -1e12, 1e18, 1.7e308, -1.7e308, float("inf"), float("-inf"), float("nan")]
TEXTS = ["", "x", "7", "nan", "a\x00b", "\ud800", "\x1b]0;x\x07", "a\nb", "<script>", "{0}%s", "é" * 300, "x" * 70_000]
TEXTS += ["..", "../../x", "/etc/passwd"]
OTHERS = [None, True, False, [], {}, [None], [[]], ["x", 1], {"x": "y"}, {"x": {}}]
BYTES = [
    *(struct.pack("<q", number) for number in (0, -1, 2**31, 2**40, 2**63 - 1, -(2**63))),
    *(struct.pack("<d", number) for number in FLOATS),
    *(b"\x00", b"\xff", b"\n", b'"', b"\\ud800", b"\\u0000", b"NaN", b"1e999", b"9" * 5000, b"[" * 3000),
]


@contextmanager
def seeded(seed: int) -> Iterator[random.Random]:
    """Yield a generator of random numbers, and name its seed in any error."""
    try:
        yield random.Random(seed)
    except BaseException as error:
        error.add_note(f"The input came from seed {seed}.")
        raise


def mutate_bytes(data: bytes, rng: random.Random) -> bytes:
    """Return `data` with one to three changes. Most changes keep its length."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(len(changed) + 1)
        piece = rng.choice(BYTES)
        match rng.randrange(8):
            case 0:
                del changed[start:]
            case 1:
                del changed[start : start + rng.randint(1, 16)]
            case 2:
                changed[start:start] = piece
            case 3 | 4:
                start -= start % 8  # binary fields are aligned
                changed[start : start + len(piece)] = piece
            case _:
                changed[start : start + 1] = rng.randbytes(1)
    return bytes(changed)


def mutate_value(value: Any, rng: random.Random) -> Any:
    """Return a JSON value with one to three changes. `value` stays as it is, and shares its other parts with the result."""
    for _ in range(rng.choice([1, 1, 2, 3])):
        value = _change_one_part(value, rng)
    return value


def mutate_json(value: Any, rng: random.Random) -> bytes:
    """Return the JSON text of a mutated value or, one time in five, the mutated JSON text of the value."""
    if rng.random() < 0.2:
        return mutate_bytes(json.dumps(value).encode(), rng)
    return json.dumps(mutate_value(value, rng)).encode()


def _change_one_part(value: Any, rng: random.Random) -> Any:
    if not isinstance(value, dict | list) or not value or rng.random() < 0.05:
        return _pick_replacement(value, rng)
    changed: Any = value.copy()
    key = rng.choice(list(value)) if isinstance(value, dict) else rng.randrange(len(value))
    match rng.randrange(16):
        case 0:
            del changed[key]
        case 1 if isinstance(value, dict):
            changed[rng.choice(TEXTS)] = changed[key]
        case 1:
            changed += [changed[key]] * rng.choice([1, 1, 20])
        case _:
            changed[key] = _change_one_part(changed[key], rng)
    return changed


def _pick_replacement(value: Any, rng: random.Random) -> Any:
    """Prefer a value of the same type: it passes type checks, and reaches the code behind them."""
    by_type: dict[type, list[Any]] = {int: INTEGERS, float: FLOATS, str: TEXTS, bool: [True, False]}
    if type(value) in by_type and rng.random() < 0.7:
        return rng.choice(by_type[type(value)])
    return rng.choice([*INTEGERS, *FLOATS, *TEXTS, *OTHERS])
