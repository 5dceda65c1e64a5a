"""An interpreter without the package xxhash gets the same checksums."""

from typing import Any

import numpy as np
import pytest
import xxhash

from keepstep.system import xxh3

DATA = np.random.default_rng(0).bytes(100_000)


@pytest.fixture(autouse=True)
def jobs_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(xxh3.LIBRARY_VARIABLE, xxhash._xxhash.__file__)


@pytest.mark.parametrize("data", [b"", b"a", DATA, memoryview(DATA)[7:300], np.ones((3, 5)), np.array(2.0)], ids=range(6))
def test_the_c_functions_give_the_checksums_of_the_package(data: Any) -> None:
    ours, theirs = xxh3.CtypesXxh3(data), xxhash.xxh3_64(data)
    assert (ours.digest(), ours.intdigest(), ours.hexdigest()) == (theirs.digest(), theirs.intdigest(), theirs.hexdigest())


def test_pieces_after_a_reset_give_the_checksum_of_the_whole() -> None:
    checksum = xxh3.CtypesXxh3(b"forgotten")
    checksum.reset()
    checksum.update(DATA[:999])
    checksum.update(DATA[999:])
    assert checksum.digest() == xxhash.xxh3_64_digest(DATA)
