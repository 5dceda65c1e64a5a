"""The rule that finds jumps: on made-up curves, and on real trainings that resume with and without their whole state."""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import pytest

from tests.workers.metrics.trainings import STEPS, Array, Recipe, Training, recipes
from workers.metrics.jumps import WINDOWS, Jump, Resume, find_jumps, is_watched
from workers.metrics.series import MEAN, Series, between, from_values

AT, NEW = 200, WINDOWS[-1]
NUMBERS = np.arange(1.0, AT + NEW + 1)
NOISE = np.random.default_rng(0).normal(size=(2, AT + NEW))
TREND = 1 + 4 * np.exp(-NUMBERS / 30)
LOSS, RESHUFFLED = TREND * (1 + 0.03 * NOISE)
PAST, NEXT = LOSS[:AT], LOSS[AT:]
COSINE = (1 + np.cos(np.pi * NUMBERS / 400)) / 2
WARMED = np.minimum(NUMBERS / 20, COSINE)
SWING = 0.01 + np.square(NUMBERS - AT + 0.3)
RESUME = Resume(AT)


def series(values: Sequence[float] | Array, first: int = 1) -> Series:
    steps = np.arange(len(values), dtype=float) + first
    return from_values(steps, steps, np.array(values, np.float32).astype(float))


def jumps(name: str, old: Sequence[float] | Array, new: Sequence[float] | Array, resume: Resume = RESUME) -> list[Jump]:
    return find_jumps({name: series(old)}, {name: series(new, resume.step + 1)}, resume)


def averaged(values: Array, epoch: int) -> Array:
    return np.array([values[at - at % epoch : at + 1].mean() for at in range(len(values))])


def test_only_losses_and_learning_rates_are_watched() -> None:
    watched = ("loss", "train/loss", "lossG", "valNLL", "cross_entropy", "lr", "lr-AdamW/pg1", "LR0", "learning_rate", "learningRate")
    others = ("tokens_per_s", "seconds", "memory", "epoch", "clr", "loss_scale", "loss_time_ms", "best_loss", "running_loss", "stage")
    assert [name for name in (*watched, *others) if is_watched(name)] == [*watched]


@pytest.mark.parametrize(
    ("name", "old", "new", "expected"),
    [
        pytest.param("loss", PAST, LOSS[:3], (1, 4.7, None), id="weights lost, and the job ends after three steps"),
        pytest.param("loss", PAST, [NEXT[0], 1.9, 1.6], (1, 1.6, None), id="the first update is too large"),
        pytest.param("loss", 1.1 ** (AT - NUMBERS[:AT]), [0.91, 2, 0.8, 0.7, 0.6], (0.91, 2, None), id="a spike in a steep curve"),
        pytest.param("loss", PAST, NEXT * 1.13, (1, 1.13, None), id="a small rise that lasts"),
        pytest.param("loss", PAST - 9, NEXT - 8.5, (-8, -7.5, None), id="a negative loss"),
        pytest.param("loss", LOSS[: AT + 2], [NEXT[0], NEXT[1] * 0.98], (NEXT[1], NEXT[1], AT + 2), id="a repeated update differs"),
        pytest.param("loss", averaged(PAST, 130), averaged(np.append(PAST, LOSS[:NEW]), 130)[AT:], (1.03, 1.37, None), id="an average"),
        pytest.param("lr", COSINE[:AT], COSINE[:1], (0.5, 1, None), id="the rate is back at its peak"),
        pytest.param("lr", WARMED[:AT], [WARMED[AT], *WARMED[1:5]], (0.5, 0.1, None), id="it warms up again after a step"),
        pytest.param("lr", COSINE[:AT], COSINE[AT] * COSINE[:8], (0.5, 0.5, None), id="it decays again from where it was"),
        pytest.param("lr", [1] * 50 + [0.1] * 150, [1], (0.1, 1, None), id="a drop is undone"),
        pytest.param("lr", np.tile(COSINE[::3], 3)[:AT], [1], (0.68, 1, None), id="a cycle is cut short"),
        pytest.param("lr", COSINE[: AT + 1], [0.1], (0.5, 0.1, AT + 1), id="a repeated step has another rate"),
    ],
)
def test_a_jump_has_both_values(name: str, old: Array, new: Array, expected: tuple[float, float, int | None]) -> None:
    (jump,) = jumps(name, old, new)
    assert (jump.old, jump.new) == pytest.approx(expected[:2], rel=0.06)
    assert (jump.metric, jump.repeated) == (name, expected[2])


@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        pytest.param("loss", PAST, NEXT, id="exact"),
        pytest.param("loss", PAST, NEXT / 3, id="a drop"),
        pytest.param("loss", PAST, [NEXT[0], 900, *NEXT[2:]], id="one bad batch"),
        pytest.param("loss", LOSS, NEXT * (1 + 1e-4 * np.arange(NEW) ** 2 / 2), id="rounding grows"),
        pytest.param("loss", LOSS, RESHUFFLED[AT:], id="other batches"),
        pytest.param("loss", LOSS.round(1), [NEXT[0].round(1), 1.1, 0.9, 1.1], id="other batches, and one equal value by chance"),
        pytest.param("loss", np.append(PAST, 9 * NEXT), 9 * NEXT, id="it also jumped the first time"),
        pytest.param("loss", np.tile(LOSS[:50], 4), LOSS[:NEW], id="it jumps at each epoch"),
        pytest.param("loss", np.append(PAST, [NEXT[0], 50, math.nan]), NEXT, id="a rollback"),
        pytest.param("loss", NUMBERS[:AT], NUMBERS[AT:], id="it always rises"),
        pytest.param("loss", np.zeros(AT + 3), np.zeros(NEW), id="it is always zero"),
        pytest.param("loss", averaged(1 + 0.3 * NOISE[0, :AT], AT), averaged(np.array([1.7, 1.4, 1.2, 0.6]), AT), id="a new average"),
        pytest.param("loss", np.append(5, 1e-12 * LOSS[1:]), 1e-12 * np.append(NEXT[0], 3 * NEXT[1:]), id="only rounding is left"),
        pytest.param("loss", SWING[:AT], SWING[AT:], id="it overshoots its minimum"),
        pytest.param("seconds", LOSS, 9 * NEXT, id="speed"),
        pytest.param("lr", COSINE[:AT], COSINE[AT:], id="the schedule continues"),
        pytest.param("lr", [1] * AT, [0.1] * NEW, id="a drop of the rate"),
        pytest.param("lr", [0.1] * AT, [0.2] * NEW, id="a warm-up in stairs"),
        pytest.param("lr", COSINE[:AT], [COSINE[AT - 1]] * NEW, id="the decay ends"),
        pytest.param("lr", np.tile(COSINE[:100], 2), COSINE[:NEW], id="the third cycle"),
        pytest.param("lr", 1 - (NUMBERS[:AT] - 1) / AT, COSINE[:NEW], id="the second cycle, after the rate has run out"),
    ],
)
def test_no_jump(name: str, old: Array, new: Array) -> None:
    assert jumps(name, old, new) == []


@pytest.mark.slow
def test_any_length_of_history_will_do() -> None:
    for at in range(45):
        for name, values in (("loss", LOSS), ("lr", WARMED), ("loss", 0 * LOSS), ("lr", 0 * LOSS)):
            for lost, new in ((0, 0), (0, 1), (2, 2), (0, NEW), (3, 8)):
                assert jumps(name, values[: at + lost], values[at : at + new], Resume(at, [at - 1])) == []


def test_after_a_resize_or_a_gap_only_lost_weights_count() -> None:
    resized = Resume(AT, repeatable=False)
    assert jumps("loss", LOSS, [NEXT[0], *2 * NEXT[1:]], resized) == jumps("lr", COSINE, 2 * COSINE[AT:], resized) == []
    assert jumps("loss", PAST[:-30], 2 * NEXT) == jumps("lr", COSINE[: AT - 30], COSINE[:NEW]) == []
    assert jumps("loss", PAST, LOSS[:NEW], resized)
    assert jumps("loss", PAST[:-30], LOSS[:NEW])


@pytest.mark.parametrize(("name", "values"), [("loss", LOSS), ("lr", COSINE)])
def test_a_wrong_resume_does_not_excuse_the_next(name: str, values: Array) -> None:
    twice = np.tile(values[:100], 2)
    assert not jumps(name, twice, values[:NEW])
    assert jumps(name, twice, values[:NEW], Resume(AT, earlier=[100]))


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
    "lost optimizer": lambda training: training.resumed("optimizer"),
    "lost schedule": lambda training: training.resumed("schedule"),
}
CORRECT = tuple(RESUMES)[:3]


def kills(recipe: Recipe, steps: Sequence[int], kinds: Sequence[str], repeats: Sequence[int]) -> Iterator[tuple[str, int, set[str]]]:
    """Resume after each of the steps in each way. Yield the kind, the number of repeated steps, and the metrics that jump."""
    training, resumed = Training(recipe), {}
    parts = []
    for step in sorted(steps):
        parts.append(training.train(step - training.steps))
        resumed[step] = {kind: RESUMES[kind](training).train(NEW) for kind in kinds}
    parts.append(training.train(NEW))
    whole = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    for step, ways in resumed.items():
        for kind, new in ways.items():
            if kind != "lost schedule" or (new["lr"][:, MEAN] != between(whole["lr"], step + 1, step + NEW)[:, MEAN]).any():
                for count in repeats:
                    old = {name: between(values, 1, step + count) for name, values in whole.items()}
                    yield kind, count, {jump.metric for jump in find_jumps(old, new, Resume(step))}


@pytest.mark.slow
def test_random_kills_on_noisy_curves_raise_no_alarm() -> None:
    chance = random.Random(1)
    for recipe in chance.sample([recipe for recipe in recipes() if recipe.batch <= 32], 10):
        assert [found for found in kills(recipe, chance.sample(range(1, 300), 10), CORRECT, (0, 4)) if found[2]] == [], recipe


@pytest.mark.parametrize(
    ("task", "kind", "repeated", "metric"),
    [
        ("classes", "lost weights", 0, "loss"),
        ("regression", "lost optimizer", 4, "loss"),
        ("solvable", "lost optimizer", 0, "loss"),
        ("regression", "lost schedule", 0, "lr"),
    ],
)
def test_lost_state_is_caught(task: str, kind: str, repeated: int, metric: str) -> None:
    found = kills(Recipe(task, "adam", 256, "cosine"), (180, 240, 300), [kind], [repeated])
    assert [metric in jumped for _, _, jumped in found] == [True] * 3


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
def test_rates_over_many_trainings() -> None:
    """With ``-s``, it prints the figures of docs/benchmarks.md."""
    alarms = defaultdict[tuple[str, int], list[set[str]]](list)
    for recipe in recipes(seed=7):
        for kind, repeated, jumped in kills(recipe, random.Random(recipe.seed).sample(range(1, STEPS), 10), [*RESUMES], (0, 5)):
            alarms[kind, repeated].append(jumped)
    for (kind, repeated), found in alarms.items():
        print(f"{kind}, {repeated} steps repeated: {sum(map(bool, found))} of {len(found)}; loss alone {sum('loss' in j for j in found)}")
    share = {key: np.mean([*map(bool, found)]) for key, found in alarms.items()}
    assert max(share[kind, repeated] for kind in CORRECT for repeated in (0, 5)) < 0.002
    measured = {("lost weights", 0): 0.85, ("lost schedule", 0): 0.94, ("lost optimizer", 5): 0.64}
    assert [key for key in measured if share[key] < measured[key] - 0.03] == []
