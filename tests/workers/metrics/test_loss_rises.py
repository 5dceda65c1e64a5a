"""A loss that stays far above its start raises an alarm. The curves of healthy trainings don't."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

import numpy as np
import pytest

from tests.workers.metrics.recording import Node
from tests.workers.metrics.recording import node as node  # a fixture
from tests.workers.metrics.trainings import Recipe, Training, recipes
from workers.metrics.loss_rises import LossRiseWatch
from workers.metrics.series import build_series

FALLS = np.linspace(1, 0.6, 130)
Reports = Iterator[dict[str, float]]


def find_rises(**curves: np.ndarray) -> list[int]:
    """Return the last good steps. The values arrive in pieces that overlap, as from a recorder."""
    watch, steps = LossRiseWatch(0), np.arange(1.0, max(map(len, curves.values())) + 1)
    series = {name: build_series(steps, steps, values) for name, values in curves.items()}
    rises = (watch.add({name: each[:end] for name, each in series.items()}) for end in range(70, len(steps) + 70, 70))
    return [rise.good_step for rise in rises if rise]


@pytest.mark.parametrize(
    ("curves", "steps"),
    [
        pytest.param({"loss": np.r_[FALLS, [9e3] * 5000]}, [129], id="once"),
        pytest.param({"loss": np.r_[FALLS, [0.5] * 5000, [4] * 100]}, [5129], id="late"),
        pytest.param({"loss": np.r_[FALLS, [9e3] * 40, [0.6] * 200]}, [], id="it recovers"),
        pytest.param({"reward": np.r_[FALLS, [9e3] * 200]}, [], id="no loss"),
        pytest.param({"loss": np.r_[FALLS, [1e-8] * 200, [1e-2] * 200]}, [], id="near zero"),
        pytest.param({"loss": np.r_[FALLS, [9] * 200], "stage": np.r_[[1] * 130, [2] * 200]}, [], id="a new stage"),
        pytest.param({"value_loss": np.r_[FALLS, [9] * 200], "policy_loss": np.sin(np.arange(330))}, [], id="another crosses zero"),
    ],
)
def test_curves(curves: dict[str, np.ndarray], steps: list[int]) -> None:
    assert find_rises(**curves) == steps


def test_a_restart_does_not_hide_a_rise(node: Node) -> None:
    node.train(range(1, 161), lambda step: {"loss": FALLS[step - 1] if step <= 130 else 50})
    node.restart_rank(2)
    node.train(range(150, 300), lambda step: {"loss": 50})
    node.recorder.flush()
    assert (node.recorder.rise.generation, node.recorder.rise.good_step) == (2, 129)


def test_a_rise_that_a_lost_attempt_had_proved_is_found_again(node: Node) -> None:
    node.train(range(1, 301), lambda step: {"loss": FALLS[step - 1] if step <= 130 else 50})
    node.recorder.flush()
    heir = Node(node.shm.with_name("next"), node.storage, attempt=2)
    heir.train([301], lambda step: {"loss": 50})
    heir.recorder.flush()
    assert (heir.recorder.rise.good_step, heir.recorder.rise.is_from_history) == (129, True)


def train_gan(chance: np.random.Generator) -> Reports:
    """An affine generator against a discriminator with radial features."""
    mean, scale, centers, weights = 0.0, 1.0, np.linspace(-4, 8, 25), np.zeros(25)
    rate = chance.choice([0.002, 0.02, 0.1])
    while True:
        noise = chance.normal(size=32)
        offsets = np.r_[chance.normal(4, 0.5, 32), mean + scale * noise][:, None] - centers
        features = np.exp(-(offsets**2) / 2)
        is_real = 1 / (1 + np.exp(-features @ weights))
        yield {"d_loss": -np.log(is_real[:32] * (1 - is_real[32:])).mean(), "g_loss": -np.log(is_real[32:]).mean()}
        pull = ((is_real - 1) * ((offsets * features) @ weights))[32:]
        mean, scale = mean + rate * pull.mean(), scale + rate * (pull * noise).mean()
        weights += 0.1 * features.T @ (np.repeat([1, 0], 32) - is_real) / 32


def train_actor_critic(chance: np.random.Generator) -> Reports:
    """A walk along a chain with a reward at its end. The critic's loss falls, and jumps once the actor finds the reward."""
    logits, values, states = np.zeros(10), chance.normal(0, 0.3, 10), np.zeros(32, int)
    while True:
        forward = 1 / (1 + np.exp(-logits[states]))
        moves = chance.random(32) < forward
        following = (states + 1) * moves
        errors = np.where(following == 10, 100, 0.9 * values[following % 10]) - values[states]
        yield {"value_loss": np.mean(errors**2), "policy_loss": -np.mean(errors * np.log(np.where(moves, forward, 1 - forward)))}
        np.add.at(values, states, 0.01 * errors)
        np.add.at(logits, states, 0.01 * errors * (moves - forward))
        states = following % 10


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [3, pytest.param(40, marks=pytest.mark.exhaustive)])
@pytest.mark.parametrize("train", [train_gan, train_actor_critic])
def test_no_alarm_for_a_gan_or_rl(train: Callable[[np.random.Generator], Reports], seeds: int) -> None:
    for seed in range(seeds):
        reports = [*islice(train(np.random.default_rng(seed)), 1500)]
        assert find_rises(**{name: np.array([report[name] for report in reports]) for name in reports[0]}) == []


@pytest.mark.slow
@pytest.mark.parametrize("chosen", [recipes()[7::20], pytest.param(recipes(), marks=pytest.mark.exhaustive)])
def test_no_alarm_for_a_restarted_schedule(chosen: list[Recipe]) -> None:
    for recipe in chosen:
        training, watch = Training(recipe), LossRiseWatch(0)
        assert watch.add(training.train(500)) is None
        assert watch.add(training.resumed("schedule", "optimizer").train(150)) is None
