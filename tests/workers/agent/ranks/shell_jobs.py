"""Runs a job whose command is a shell script, with real ranks, agents and a coordinator."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.workers.local_agents import local_spec
from tests.workers.local_group import coordinated
from workers.contract.messages import FailureClass
from workers.policy.model.states import Ended


def run_job(home: Path, script: str, **changes: Any) -> tuple[list[str], list[FailureClass], str]:
    """Run a job to its end. Return the lines of its file "results", the classes of its incidents, and its logs."""

    async def case(patch: pytest.MonkeyPatch) -> list[FailureClass]:
        async with coordinated(local_spec(home, **changes), patch, script) as group:
            await group.until(lambda: isinstance(group.coordinator.group.state, Ended), within=400)
            return [incident.kind for incident in group.coordinator.group.history.incidents]

    with pytest.MonkeyPatch.context() as patch:
        classes = asyncio.run(case(patch))
    logs = "".join(file.read_text() for file in sorted(home.rglob("rank-*.log")))
    assert (home / "work/results").exists(), logs
    return (home / "work/results").read_text().splitlines(), classes, logs
