"""A real rank that cannot save any state: its verdict, and what that costs the job and the node."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.protocol.reasons import Reason
from orchestrator.nodes.rules.suspects import gives_strike
from tests.workers.local_ranks import ranked
from tests.workers.make import NOW, group
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.incidents import new_incident
from workers.policy.diagnosis.verdict import judge_failure
from workers.policy.model.states import Training
from workers.policy.recovery.budget import charge_failure

pytestmark = pytest.mark.slow

SAVES_100_TIB = """
import keepstep, numpy
run = keepstep.start()
run.restore(state={"w": numpy.broadcast_to(numpy.zeros(1, "uint8"), 100 << 40)})
run.step()
"""


def test_the_job_fails_for_lack_of_memory_at_the_second_try(tmp_path: Path) -> None:
    async def rank() -> RankReport:
        async with ranked(tmp_path, SAVES_100_TIB, every_steps=100) as one:
            return (await one.all_ended())[0]

    report = asyncio.run(rank())
    verdict = judge_failure([report])
    assert verdict.kind == judge_failure([replace(report, error=None)]).kind == FailureClass.OUT_OF_MEMORY
    for words in ("needs 115,345,120 MiB of shared memory", "MiB are available", "Enlarge shared memory", "set checkpoint.every_seconds"):
        assert words in verdict.evidence
    once, stop = charge_failure(group(Training(NOW - 10)), NOW, verdict)
    assert stop is None
    assert charge_failure(once, NOW + 1, verdict)[1][0] == Reason.BUDGET_SPENT
    assert not gives_strike(new_incident(once, verdict, "node", NOW))
