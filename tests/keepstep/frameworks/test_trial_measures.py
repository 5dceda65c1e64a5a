"""Real ranks of a trial log their facts, and measure how long they wait for each other."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.protocol.report import StepTimes
from keepstep.protocol.status_page import StatusPage
from keepstep.protocol.trial_facts import FACTS_MARK, read_facts
from tests.keepstep.warm import WarmLauncher

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[3] / "examples" / "char_lm"
WORKERS = {"KEEPSTEP_STRATEGY": "multi_worker_mirrored"}
SHORT_WAIT, LONG_WAIT = (0.0, 0.3), (0.5, 1.0)  # shares of a step


@pytest.fixture(scope="module")
def warm_jax(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    with closing(WarmLauncher(tmp_path_factory.mktemp("jax"), framework="jax")) as made:
        yield made


def trial(warm: WarmLauncher, shm: Path, ranks: int, command: str, steps: int, **variables: str) -> list[StepTimes]:
    spec = json.dumps({"last_step": steps, "seed": 0, "fp32": False})
    warm.run(shm, ranks, command, [0] * ranks, KEEPSTEP_TRIAL=spec, KEEPSTEP_SNAPSHOT_EVERY="auto", **variables)
    return [times_of(shm, rank) for rank in range(ranks)]


def times_of(shm: Path, rank: int) -> StepTimes:
    times = StatusPage.open(shm / f"board-{rank}").read().times
    assert times is not None
    return times


def assert_shares(times: list[StepTimes], *expected: tuple[float, float]) -> None:
    shares = [None if each.communication is None else each.communication / (each.seconds - each.checkpoint) for each in times]
    print(shares, times)
    for share, (low, high) in zip(shares, expected, strict=True):
        assert share is not None
        assert low < share <= high


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "ranks", "gradient_bytes", "global_batch"),
    [
        ("plain loader", 1, 72, 5),
        ("plain loader", 2, None, None),  # each rank may be one stage of a pipeline
        ("plain validating", 1, 72, None),
        ("plain unseen", 1, 72, None),
        ("broken loader", 1, None, 5),
        ("ddp batches", 2, 72, 6),
        ("ddp batches-loader", 2, 72, 6),
        ("ddp batches-unsplit", 2, 72, None),
        ("ddp accumulating", 2, 72, 30),
        ("fsdp1 sampler", 2, 72, 10),
        ("fsdp2 loader", 2, 72, 10),
    ],
)
def test_a_pytorch_trial_logs_its_gradient_size_and_global_batch(
    warm: WarmLauncher, shm: Path, arguments: str, ranks: int, gradient_bytes: int | None, global_batch: int | None
) -> None:
    trial(warm, shm, ranks, f"torch_measured.py {arguments} nothing", 5)
    facts = read_facts(warm.text(0))
    assert (facts.gradient_bytes, facts.global_batch) == (gradient_bytes, global_batch)
    assert 100_000 < (facts.state_bytes or 0) < 120_000  # mostly ballast
    assert ("could not measure" in warm.text(0)) == ("broken" in arguments)
    assert ranks == 1 or FACTS_MARK not in warm.text(1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wrapper", ["fsdp1", "fsdp2"])
def test_fsdp_shows_who_waits(warm: WarmLauncher, shm: Path, wrapper: str) -> None:
    assert_shares(trial(warm, shm, 2, f"torch_measured.py {wrapper} loader rank-1", 12), LONG_WAIT, SHORT_WAIT)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("launcher", "folder", "ranks", "variables"),
    [
        ("warm", "", 2, {}),
        ("warm_jax", "with_jax", 2, {}),
        ("warm_tensorflow", "with_tensorflow", 2, WORKERS),
        ("warm_tensorflow", "with_tensorflow", 1, {"KEEPSTEP_DEVICES": "2"}),
    ],
)
def test_the_examples_show_all_that_studies_need(
    request: pytest.FixtureRequest, shm: Path, tmp_path: Path, launcher: str, folder: str, ranks: int, variables: dict[str, str]
) -> None:
    warm, start = request.getfixturevalue(launcher), tmp_path / "start.py"
    start.write_text(f"import sys\nsys.path.insert(0, {str(EXAMPLE / folder)!r})\nimport train\ntrain.main()")
    times = trial(warm, shm, ranks, f"{start} --layers 1", 15, **variables)[0]
    assert times.data_wait
    assert bool(times.communication) == (launcher == "warm")  # only PyTorch shows it
    facts = read_facts(warm.text(0))
    assert facts.global_batch == 16
    assert 3 * (facts.gradient_bytes or 0) == pytest.approx(facts.state_bytes, rel=0.1)  # weights, and two moments
