"""A job can forge the outcome in its folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.protocol.reasons import Reason
from workers.contract.messages import Outcome, RunEnded
from workers.storage.outcome import read_outcome, write_outcome


@pytest.mark.parametrize(("at", "valid"), [(1.8e9, True), (None, True), (1e30, False), (-1e30, False)])
def test_its_time_must_be_a_date(tmp_path: Path, at: float | None, valid: bool) -> None:
    ended = RunEnded("job-a", 1, 0, Outcome.SUCCEEDED, Reason.COMPLETED, "", at)
    write_outcome(str(tmp_path), ended)
    assert read_outcome(str(tmp_path), "job-a") == (ended if valid else None)


@pytest.mark.parametrize("outcome", [Outcome.STOPPED, Outcome.LOST])
def test_it_cannot_ask_for_another_attempt(tmp_path: Path, outcome: Outcome) -> None:
    write_outcome(str(tmp_path), RunEnded("job-a", 1, 0, outcome, Reason.PREEMPTED, "", None))
    assert read_outcome(str(tmp_path), "job-a") is None
