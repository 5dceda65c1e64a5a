"""An interpreter without the package xxhash gets the same checksums."""

import ctypes
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import xxhash

from keepstep.system import xxh3

pytestmark = pytest.mark.skipif(xxh3.load_system_library() is None, reason="the system has no libxxhash")
DATA = np.random.default_rng(0).bytes(100_000)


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


def test_a_library_from_before_the_final_xxh3_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ctypes, "CDLL", lambda _: Mock(XXH_versionNumber=lambda: 703))
    assert xxh3.load_system_library.__wrapped__() is None


def test_the_extension_of_the_package_serves_as_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    library = xxh3.load_extension(Path(xxhash.__file__).parents[1])
    monkeypatch.setattr(xxh3, "_load_library", lambda: library)
    assert xxh3.CtypesXxh3(DATA).digest() == xxhash.xxh3_64_digest(DATA)
