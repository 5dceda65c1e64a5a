"""Reserving and mapping a file in shared memory."""

import ctypes
import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from keepstep.system.shared_memory import HUGE_PAGE_BYTES, reserve_and_map

SIZE = 3 * HUGE_PAGE_BYTES + 4096
OLD_BYTES = b"a snapshot"


@pytest.fixture
def slot(shm: Path) -> Iterator[int]:
    with open(shm / "slot", "w+b", buffering=0) as file:
        file.write(OLD_BYTES)
        yield file.fileno()


def test_a_file_that_grows_keeps_its_bytes(slot: int) -> None:
    assert bytes(reserve_and_map(slot, SIZE)) == OLD_BYTES.ljust(SIZE, b"\0")


def test_all_of_the_file_is_reserved(slot: int) -> None:
    reserve_and_map(slot, SIZE)
    assert os.fstat(slot).st_blocks * 512 >= SIZE


def test_the_mapping_begins_at_a_huge_page(slot: int) -> None:
    assert ctypes.addressof(ctypes.c_char.from_buffer(reserve_and_map(slot, SIZE))) % HUGE_PAGE_BYTES == 0


def test_the_mapping_ends_with_its_last_view(slot: int, shm: Path) -> None:
    view = reserve_and_map(slot, SIZE)[-1:]
    assert str(shm) in Path("/proc/self/maps").read_text()
    del view
    assert str(shm) not in Path("/proc/self/maps").read_text()


def test_full_memory_leaves_the_file_as_it_was(slot: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: int) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(os, "posix_fallocate", fail)
    with pytest.raises(OSError, match="full"):
        reserve_and_map(slot, SIZE)
    assert os.pread(slot, SIZE, 0) == OLD_BYTES
