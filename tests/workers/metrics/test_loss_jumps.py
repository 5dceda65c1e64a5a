"""The rule that finds jumps: on made-up curves, and on real trainings that resume with and without their whole state."""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import pytest

from tests.workers.metrics.trainings import STEPS, Array, Recipe, Training, recipes
from workers.metrics.loss_jumps import WINDOWS, LossJump, ResumePoint, find_jumps, is_loss
from workers.metrics.series import SeriesArray, build_series

AT, NEW = 200, WINDOWS[-1]
NUMBERS = np.arange(1.0, AT + NEW + 1)
NOISE = np.random.default_rng(0).normal(size=(2, AT + NEW))
TREND = 1 + 4 * np.exp(-NUMBERS / 30)
LOSS, RESHUFFLED = TREND * (1 + 0.03 * NOISE)
PAST, NEXT = LOSS[:AT], LOSS[AT:]
SWING = 0.01 + np.square(NUMBERS - AT + 0.3)
RESUME = ResumePoint(AT)


def series(values: Sequence[float] | Array, first: int = 1) -> SeriesArray:
    steps = np.arange(len(values), dtype=float) + first
    return build_series(steps, steps, np.array(values, np.float32).astype(float))


def jumps(name: str, old: Sequence[float] | Array, new: Sequence[float] | Array, resume: ResumePoint = RESUME) -> list[LossJump]:
    return find_jumps({name: series(old)}, {name: series(new, resume.step + 1)}, resume)


def averaged(values: Array, epoch: int) -> Array:
    return np.array([values[at - at % epoch : at + 1].mean() for at in range(len(values))])


def test_only_losses_are_watched() -> None:
    watched = ("loss", "train/loss", "lossG", "valNLL", "cross_entropy")
    others = ("tokens_per_s", "seconds", "memory", "epoch", "lr", "loss_scale", "loss_time_ms", "best_loss", "running_loss", "stage")
    assert [name for name in (*watched, *others) if is_loss(name)] == [*watched]


@pytest.mark.parametrize(("offset", "missing"), [(0, 0), (-9, 0), (0, 30)])
def test_three_values_show_that_the_loss_is_back_at_its_start(offset: int, missing: int) -> None:
    (jump,) = jumps("loss", LOSS[: AT - missing] + offset, LOSS[:3] + offset)
    assert (jump.old, jump.new) == pytest.approx((1 + offset, 4.7 + offset), rel=0.06)


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        pytest.param("loss", PAST, NEXT, id="exact"),
        pytest.param("loss", PAST, NEXT / 3, id="a drop"),
        pytest.param("loss", PAST, [NEXT[0], 900, *NEXT[2:]], id="one bad batch"),
        pytest.param("loss", LOSS, RESHUFFLED[AT:], id="other batches"),
        pytest.param("loss", np.append(PAST, NEXT), 2 * NEXT, id="a rise, as after a resize"),
        pytest.param("loss", np.tile(LOSS[:50], 4), LOSS[:NEW], id="it jumps at each epoch"),
        pytest.param("loss", np.append(PAST, [NEXT[0], 50, math.nan]), LOSS[:NEW], id="a rollback"),
        pytest.param("loss", NUMBERS[:AT], NUMBERS[AT:], id="it always rises"),
        pytest.param("loss", np.zeros(AT + 3), np.zeros(NEW), id="it is always zero"),
        pytest.param("loss", averaged(1 + 0.3 * NOISE[0, :AT], AT), averaged(np.array([1.7, 1.4, 1.2, 0.6]), AT), id="a new average"),
        pytest.param("loss", SWING[:AT], SWING[AT:], id="it overshoots its minimum"),
        pytest.param("seconds", PAST, LOSS[:NEW], id="speed"),
    ],
)
def test_no_jump(name: str, old: Array, new: Array) -> None:
    assert jumps(name, old, new) == []


@pytest.mark.slow
def test_any_length_of_history_will_do() -> None:
    for at in range(45):
        for name, values in (("loss", LOSS), ("loss", 0 * LOSS)):
            for lost, new in ((0, 0), (0, 1), (2, 2), (0, NEW), (3, 8)):
                assert jumps(name, values[: at + lost], values[at : at + new], ResumePoint(at, [at - 1])) == []


def test_a_wrong_resume_does_not_excuse_the_next() -> None:
    twice = np.tile(LOSS[:100], 2)
    assert not jumps("loss", twice, LOSS[:NEW])
    assert jumps("loss", twice, LOSS[:NEW], ResumePoint(AT, earlier=[100]))


def test_stages_are_not_compared() -> None:
    old, new = {"loss": series(PAST)}, {"loss": series(LOSS[:NEW], AT + 1)}
    assert not find_jumps(old, new | {"stage": series([2] * NEW, AT + 1)}, RESUME)
    assert not find_jumps(old, {"loss": series([NEXT[0], *LOSS[:9]], AT + 1), "stage": series([2] * 9, AT + 2)}, RESUME)
    second = {"loss": series(np.tile(LOSS[:100], 2)), "stage": series([2] * 100, 101)}
    assert find_jumps(second, new | {"stage": series([2] * NEW, AT + 1)}, RESUME)


# real trainings

RESUMES: dict[str, Callable[[Training], Training]] = {
    "exact": Training.resumed,
    "other rounding": lambda training: training.resumed(rounding=1e-3),
    "other batches": lambda training: training.resumed(order=1),
    "lost weights": lambda training: training.resumed("weights"),
}
CORRECT = tuple(RESUMES)[:3]


def kills(recipe: Recipe, steps: Sequence[int], kinds: Sequence[str]) -> Iterator[tuple[str, bool]]:
    """Resume after each of the steps in each way. Yield the kind, and whether the loss jumps."""
    training, parts = Training(recipe), []
    for step in sorted(steps):
        parts.append(training.train(step - training.steps)["loss"])
        for kind in kinds:
            yield kind, bool(find_jumps({"loss": np.concatenate(parts)}, RESUMES[kind](training).train(NEW), ResumePoint(step)))


@pytest.mark.slow
def test_random_kills_on_noisy_curves_raise_no_alarm() -> None:
    chance = random.Random(1)
    for recipe in chance.sample([recipe for recipe in recipes() if recipe.batch <= 32], 10):
        assert [kind for kind, jumped in kills(recipe, chance.sample(range(1, 300), 10), CORRECT) if jumped] == [], recipe


def test_lost_weights_are_caught() -> None:
    found = kills(Recipe("classes", "adam", 256, "cosine"), (180, 240, 300), ["lost weights"])
    assert [jumped for _, jumped in found] == [True] * 3


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
def test_rates_over_many_trainings() -> None:
    """With ``-s``, it prints the figures of docs/benchmarks.md."""
    alarms = defaultdict[str, list[bool]](list)
    for recipe in recipes(seed=7):
        for kind, jumped in kills(recipe, random.Random(recipe.seed).sample(range(1, STEPS), 10), [*RESUMES]):
            alarms[kind].append(jumped)
    for kind, found in alarms.items():
        print(f"{kind}: {sum(found)} of {len(found)}")
    assert max(np.mean(alarms[kind]) for kind in CORRECT) < 0.002
    assert np.mean(alarms["lost weights"]) > 0.65
