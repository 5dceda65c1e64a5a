"""The outcome and the last report in a job's folder. The job can forge both."""

from pathlib import Path

import pytest

from keepstep.protocol.reasons import Reason
from tests.workers.make import ended
from workers.contract.health import NodeFault
from workers.contract.messages import GroupPhase, GroupReport, NodeReport, Outcome, RunEnded
from workers.storage.records import LAST_REPORT, read_last_report, read_outcome, write_last_report, write_outcome


@pytest.mark.parametrize(("at", "valid"), [(1.8e9, True), (None, True), (1e30, False), (-1e30, False)])
def test_an_outcome_with_an_impossible_time_is_ignored(tmp_path: Path, at: float | None, valid: bool) -> None:
    ended = RunEnded("job-a", 1, 0, Outcome.SUCCEEDED, Reason.COMPLETED, "", at)
    write_outcome(str(tmp_path), ended)
    assert read_outcome(str(tmp_path), "job-a") == (ended if valid else None)


@pytest.mark.parametrize("outcome", [Outcome.STOPPED, Outcome.LOST])
def test_an_outcome_cannot_ask_for_another_attempt(tmp_path: Path, outcome: Outcome) -> None:
    write_outcome(str(tmp_path), RunEnded("job-a", 1, 0, outcome, Reason.PREEMPTED, "", None))
    assert read_outcome(str(tmp_path), "job-a") is None


def test_a_last_report_counts_only_for_its_own_attempt(tmp_path: Path) -> None:
    nodes = NodeReport(frozenset({0}), 1, sick={0: NodeFault("hot")})
    report = GroupReport("job-x", 2, 7, 3, GroupPhase.ENDED, "Preempted", "", (ended(0, -9),), outcome=Outcome.STOPPED, nodes=nodes)
    write_last_report(str(tmp_path), report)
    found = [read_last_report(str(tmp_path), *key) for key in (("job-x", 2), ("job-x", 3), ("job-y", 2))]
    assert found == [report, None, None]


@pytest.mark.parametrize("content", [b"\xff", b"{}", b"[" * 100_000], ids=["binary", "empty", "deep"])
def test_a_damaged_last_report_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / LAST_REPORT).write_bytes(content)
    assert read_last_report(str(tmp_path), "job-x", 2) is None
