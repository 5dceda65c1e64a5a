"""What all active checks share: their options, and how they verify a known result."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import shake_128
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

MB = 1 << 20
SIDE = 512
PRODUCT_HASH = "4049feb13b2bb3c4"  # of the square of ``make_test_matrix``, computed with integers
CheckOutput = dict[str, Any]  # message, and maybe gb_per_s or status


class CheckFailedError(Exception):
    """The node did something wrong."""


@dataclass(frozen=True)
class CheckOptions:
    """The options of an active check.

    ``load_s``: how long it repeats its work; 0 for a quick check.
    ``gpus``: how many it may use.
    ``corrupt``: damage its data on purpose, because a recorded device says that it fails.
    """

    load_s: float = 0.0
    storage: str = ""
    gpus: int = 0
    corrupt: bool = False

    def rounds(self) -> Iterator[None]:
        """Yield once, and again until the time under load is over."""
        until = time.monotonic() + self.load_s
        yield
        while time.monotonic() < until:
            yield

    def verify(self, data: Any, expected_hash: str, problem: str) -> None:
        """Raise CheckFailedError with ``problem`` unless the buffer has the expected hash."""
        if self.corrupt:
            data = bytearray(data)
            data[0] ^= 1
        if hash_data(data) != expected_hash:
            raise CheckFailedError(problem)


def hash_data(data: Any) -> str:
    return xxhash.xxh3_64_hexdigest(data)


def make_test_matrix() -> NDArray[np.float32]:
    """Return a matrix of integers from -2 to 1.

    Its square is exact in any order of sums, even with 16-bit floats.
    """
    noise = np.frombuffer(shake_128(b"keepstep").digest(SIDE * SIDE), np.uint8)
    return (noise % 4).astype(np.float32).reshape(SIDE, SIDE) - 2


def verify_product(options: CheckOptions, product: NDArray[np.float32], where: str) -> None:
    """Check the square of the test matrix, which the device ``where`` has computed."""
    # Adding 0 turns -0 into 0.
    options.verify(product + 0.0, PRODUCT_HASH, f"{where} computed a wrong matrix product")
