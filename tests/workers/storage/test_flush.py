"""A large file reaches storage in pieces, so that its writer shows progress between flushes."""

import os
from pathlib import Path

import pytest

from workers.storage import folders


def test_a_large_file_is_flushed_in_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flushed_sizes: list[int] = []
    monkeypatch.setattr(folders, "FLUSH_BYTES", 20)
    monkeypatch.setattr(folders, "sync_folder", lambda _: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: flushed_sizes.append(os.fstat(descriptor).st_size))
    folders.LocalFolder(tmp_path).write("weights", [bytes(10)] * 5)
    assert flushed_sizes == [20, 40, 50]
