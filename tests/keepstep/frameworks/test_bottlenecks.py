"""Real ranks that are built to be bound by one thing get the right verdict."""

import json
from pathlib import Path

import pytest

from keepstep.protocol.report import StepTimes
from keepstep.protocol.status_page import StatusPage
from orchestrator.jobs.rules.insights.bottleneck import BottleneckVerdict
from tests.keepstep.warm import WarmLauncher
from tests.orchestrator.bottlenecks import bottleneck_for

pytestmark = pytest.mark.exhaustive


def verdict(shm: Path, ranks: int, framework: str = "pytorch") -> BottleneckVerdict:
    times = [StatusPage.open(shm / f"board-{rank}").read().times for rank in range(ranks)]
    print(times)
    return bottleneck_for(*times, framework=framework)


@pytest.mark.parametrize(
    ("arguments", "ranks", "kind", "rank"),
    [
        ("data loader", 2, "data", None),
        ("data stateful", 1, "data", None),
        ("data workers", 1, "data", None),
        ("data arrays", 1, "data", None),
        ("data timed", 1, "data", None),
        ("data unseen", 1, "unknown", None),
        ("communication loader", 2, "communication", None),
        ("checkpoint loader", 2, "checkpoint", None),
        ("rank-2 loader", 3, "slow_rank", 2),
        ("rank-1 loader accumulate", 2, "slow_rank", 1),
        ("rank-1 loader sharded", 2, "slow_rank", 1),
        ("data-0 loader buffers compiled", 2, "slow_rank", 0),
        ("compute loader", 2, "compute", None),
    ],
)
def test_the_verdict_names_the_bottleneck_of_pytorch_ranks(
    warm: WarmLauncher, shm: Path, arguments: str, ranks: int, kind: str, rank: int | None
) -> None:
    warm.run(shm, ranks, f"train_bound.py {arguments}", [0] * ranks, KEEPSTEP_SNAPSHOT_EVERY="1" if kind == "checkpoint" else "1000")
    found = verdict(shm, ranks)
    assert (found.kind, found.rank) == (kind, rank), found


@pytest.mark.parametrize(("devices", "otherwise"), [("1", "compute"), ("2", "unknown")])
def test_the_verdict_names_the_bottleneck_of_a_keras_fit(warm_tensorflow: WarmLauncher, shm: Path, devices: str, otherwise: str) -> None:
    (output,) = warm_tensorflow.run(shm, 1, "fit_bound.py", [0], KEEPSTEP_DEVICES=devices)
    printed = {key: text for key, text in output.items() if key.startswith("bound=")}
    times = {bound.removeprefix("bound="): StepTimes(**json.loads(text)) for bound, text in printed.items()}
    kinds = {bound: bottleneck_for(found, framework="tensorflow").kind for bound, found in times.items()}
    assert kinds == {"data": "data", "checkpoint": "checkpoint", "compute": otherwise}, times
    assert times["compute"].between_steps > 5 * (times["compute"].data_wait or 0), "slow validation data counts as validation"
