"""The report that a group leaves in storage for a server that was down. The job can write that file too."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.workers.make import ended
from workers.contract.health import NodeFault
from workers.contract.messages import GroupPhase, GroupReport, NodeReport, Outcome
from workers.storage.outcome import LAST_REPORT, read_last_report, write_last_report


def test_it_counts_only_for_its_own_attempt(tmp_path: Path) -> None:
    nodes = NodeReport(frozenset({0}), 1, sick={0: NodeFault("hot")})
    report = GroupReport("job-x", 2, 7, 3, GroupPhase.ENDED, "Preempted", "", (ended(0, -9),), outcome=Outcome.STOPPED, nodes=nodes)
    write_last_report(str(tmp_path), report)
    found = [read_last_report(str(tmp_path), *key) for key in (("job-x", 2), ("job-x", 3), ("job-y", 2))]
    assert found == [report, None, None]


@pytest.mark.parametrize("content", [b"\xff", b"{}", b"[" * 100_000], ids=["binary", "empty", "deep"])
def test_garbage_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / LAST_REPORT).write_bytes(content)
    assert read_last_report(str(tmp_path), "job-x", 2) is None
