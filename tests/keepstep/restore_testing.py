"""Runs both halves of the restore test in this process, so that tests need no launcher."""

from __future__ import annotations

import asyncio
from pathlib import Path

from keepstep.launcher.restore_test import check_trees
from keepstep.protocol.messages import CheckRestore
from workers.agent.restore_tester import RestoreTester
from workers.contract.agent_messages import RestoreTestResult


def try_restore(shm: Path, url: str, step: int, ranks: list[int], world_size: int) -> RestoreTestResult:
    def send(order: CheckRestore) -> None:
        check_trees(shm)
        tester.end()

    tester = RestoreTester(shm, send)
    result = asyncio.run(tester.run(url, step, ranks, world_size))
    assert result is not None
    return result
