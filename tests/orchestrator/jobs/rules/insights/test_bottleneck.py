"""The verdict on a job's speed, as a table."""

from typing import Any

import pytest

from keepstep.protocol.report import StepTimes
from orchestrator.costs.model import AttemptMeter
from orchestrator.jobs.rules.insights.bottleneck import find_bottleneck
from tests.orchestrator import make
from tests.orchestrator.bottlenecks import bottleneck_for
from workers.contract.messages import RankReport, RankState


def rank(data: float | None = 0, waits: float | None = 0, **others: Any) -> StepTimes:
    """Return a rank's times over 100 steps in 100 s, so seconds are also percent. ``waits`` is communication."""
    return StepTimes(**{"steps": 100, "seconds": 100.0} | others, data_wait=data, communication=waits)


CASES = {
    "data": ([rank(34), rank(35)], "data", "Waiting for data takes 34 % of each step. Raise the DataLoader's num_workers"),
    "data at the threshold": ([rank(10)], "data", "10 %"),
    "all losses just below their thresholds": ([rank(9, 9, checkpoint=4)] * 2, "compute", "78 %"),
    "communication": ([rank(0, 30), rank(0, 33)], "communication", "30 %"),
    "the largest loss wins": ([rank(15, 30, checkpoint=20)] * 2, "communication", "30 %"),
    "checkpoint": ([rank(checkpoint=5)], "checkpoint", "5 %"),
    "one rank saves": ([rank(checkpoint=30), rank(0, 30)], "checkpoint", "30 %"),
    "slow rank": (
        [rank(0, 42), rank(0, 2), rank(0, 42)],
        "slow_rank",
        "Rank 1 on node gpu-1 needs 980 ms per step, and a typical rank 580",
    ),
    "one of two nodes is slow": ([rank(0, 40), rank(0, 40), rank(), rank()], "slow_rank", "keepstep node get gpu-2"),
    "slow data on one rank": ([rank(40), rank(0, 40)], "slow_rank", "waits longer for data"),
    "slow data on one rank, communication unseen": ([rank(40, None), rank(0, None)], "data", "40 %"),
    "one rank evaluates": ([rank(between_steps=50), rank(0, 50)], "compute", "100 %"),
    "one rank evaluates behind a barrier": ([rank(between_steps=50), rank()], "compute", "100 %"),
    "phases are not part of a step": ([rank(8, between_steps=30, compile=30)], "data", "20 %"),
    "data unseen": ([rank(None)], "unknown", "waits for data"),
    "communication unseen": ([rank(0, None)] * 2, "unknown", "waits for communication"),
    "a loss despite missing signals": ([rank(None, None, checkpoint=20)], "checkpoint", "20 %"),
    "too early": ([rank(50, steps=19)], "unknown", "Too few steps"),
    "a new node": ([rank(50), None], "unknown", "Too few steps"),
    "only phases": ([rank(between_steps=100)], "unknown", "Too few steps"),
    "no steps": ([None], "unknown", "run.step()"),
    "no ranks": ([], "unknown", "No rank has started"),
}


@pytest.mark.parametrize(("times", "kind", "words"), CASES.values(), ids=CASES)
def test_the_verdict_names_the_largest_loss_of_step_time(times: list[StepTimes | None], kind: str, words: str) -> None:
    found = bottleneck_for(*times)
    assert found.kind == kind
    assert words in f"{found.message} {found.next_step}"


@pytest.mark.parametrize(
    ("gpus", "meter", "advice"),
    [
        (2, None, "all its GPUs work"),
        (1, AttemptMeter(0, (), had_idle_gpus=True), "all its GPUs work"),
        (1, AttemptMeter(0, (), idle_gpus={"n1": 1}), "Lower resources.gpus_per_node"),
    ],
)
def test_a_job_with_idle_gpus_is_advised_to_use_them(gpus: int, meter: AttemptMeter | None, advice: str) -> None:
    report = RankReport(0, 0, "n1", 0, 0, 1, RankState.LAUNCHED, recent_times=rank())
    spec = make.spec(framework="pytorch", resources={"gpus_per_node": gpus, "processes_per_node": 1})
    assert advice in find_bottleneck(make.attempt(ranks=(report,), meter=meter), spec).next_step
