"""A job's side of taking memory back."""

from __future__ import annotations

import math
import time
import uuid
from pathlib import Path

import pytest

from keepstep.snapshot.writing import memory_reclaim


def test_a_frozen_holder_delays_a_job_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_reclaim, "ADDRESSES", [f"\0{uuid.uuid4()}"])
    monkeypatch.setattr(memory_reclaim, "_waits", [])
    monkeypatch.setattr(memory_reclaim, "WAIT_S", 0.1)
    with memory_reclaim.listen_for_jobs():
        begun = time.monotonic()
        for _ in range(100):
            memory_reclaim.reclaim_memory(tmp_path, math.inf)
        assert 0.1 <= time.monotonic() - begun < 10.0
        with pytest.raises(OSError, match="are taken"):
            memory_reclaim.listen_for_jobs()
