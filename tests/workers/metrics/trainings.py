"""Small real trainings in NumPy, which can resume from any step with a part of their state lost."""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

import numpy as np
from numpy.typing import NDArray

from workers.metrics.series import SeriesArray, build_series

Array = NDArray[np.float64]
STEPS, SAMPLES, INPUTS, HIDDEN, OUTPUTS = 600, 1536, 16, 32, 8
TASKS = ("classes", "regression", "outliers", "solvable")  # the last one has no noise, so its loss falls toward zero
SCHEDULES: dict[str, Callable[[int], float]] = {
    "constant": lambda step: 1.0,
    "cosine": lambda step: min((step + 1) / 30, 0.02 + 0.49 * (1 + math.cos(math.pi * step / STEPS))),
    "stairs": lambda step: 0.3 ** (step // 150),
    "cycles": lambda step: 0.5 * (1 + math.cos(math.pi * (step % 120) / 120)),
}


@dataclass(frozen=True)
class Recipe:
    """``task``: one of TASKS. ``report``: the loss of the "batch", or its average over the "epoch" so far, as in Keras."""

    task: str
    optimizer: str
    batch: int
    schedule: str
    report: str = "batch"
    seed: int = 0


def recipes(seed: int = 0) -> list[Recipe]:
    sizes = ((4, "batch"), (32, "batch"), (256, "batch"), (SAMPLES, "batch"), (16, "epoch"))
    every = itertools.product(TASKS, ("adam", "momentum"), sizes, SCHEDULES)
    return [Recipe(task, way, batch, plan, report, 1000 * seed + n) for n, (task, way, (batch, report), plan) in enumerate(every)]


@cache
def _data(task: str, seed: int) -> tuple[Array, Array]:
    chance = np.random.default_rng(seed)
    x = chance.normal(size=(SAMPLES, INPUTS))
    if task == "solvable":
        return x, np.maximum(x @ chance.normal(size=(INPUTS, 2)) / 4, 0) @ chance.normal(size=(2, OUTPUTS))
    y = np.tanh(x @ chance.normal(size=(INPUTS, 12)) / 4) @ chance.normal(size=(12, OUTPUTS)) / 2
    if task == "classes":
        return x, np.eye(OUTPUTS)[(y + 0.05 * chance.normal(size=y.shape)).argmax(axis=1)]
    return x, y + 0.1 * (chance.standard_t(2, size=y.shape) if task == "outliers" else chance.normal(size=y.shape))


@dataclass
class Training:
    """A network with one hidden layer. ``rounding``: relative noise in each gradient, as from a GPU that adds in another order."""

    recipe: Recipe
    steps: int = 0
    rounding: float = 0.0
    order: int = 0  # seeds the order of the samples
    weights: list[Array] = field(default_factory=list)
    moments: list[tuple[Array, Array]] = field(default_factory=list)
    updates: int = 0
    scheduled: int = 0
    epoch_losses: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        self.lose("weights", "optimizer")

    def lose(self, *parts: str) -> None:
        """Set parts back to what the script creates at its start."""
        if "weights" in parts:
            chance = np.random.default_rng(self.recipe.seed + 1)
            self.weights = [chance.normal(size=shape) / math.sqrt(3 * shape[0]) for shape in ((INPUTS, HIDDEN), (HIDDEN, OUTPUTS))]
        if "optimizer" in parts:
            self.moments, self.updates = [(0 * each, 0 * each) for each in self.weights], 0
        if "schedule" in parts:
            self.scheduled = 0

    def resumed(self, *lost: str, rounding: float = 0.0, order: int = 0) -> Training:
        twin = copy.copy(self)
        twin.rounding, twin.order = rounding, order
        twin.lose(*lost)
        return twin

    def train(self, steps: int) -> dict[str, SeriesArray]:
        numbers = np.arange(self.steps + 1.0, self.steps + steps + 1)
        values = np.array([self.step() for _ in numbers], np.float32).astype(float)
        return {name: build_series(numbers, numbers, values[:, column]) for column, name in enumerate(("loss", "lr"))}

    def step(self) -> tuple[float, float]:
        """Make one update, and return the loss and the learning rate."""
        recipe = self.recipe
        epoch, place = divmod(self.steps * recipe.batch, SAMPLES)
        chosen = _permutation(recipe.seed, self.order, epoch if recipe.batch < SAMPLES else 0)[place : place + recipe.batch]
        loss, gradients = self._loss(*(part[chosen] for part in _data(recipe.task, recipe.seed)))
        if self.rounding:
            gradients = [each * np.random.default_rng(self.steps).normal(1, self.rounding, each.shape) for each in gradients]
        rate = SCHEDULES[recipe.schedule](self.scheduled) * (0.01 if recipe.optimizer == "adam" else 0.05)
        self._update(gradients, rate)
        self.steps, self.scheduled = self.steps + 1, self.scheduled + 1
        if recipe.report == "epoch":
            self.epoch_losses = (*self.epoch_losses, loss) if place else (loss,)
            loss = sum(self.epoch_losses) / len(self.epoch_losses)
        return loss, rate

    def _loss(self, x: Array, y: Array) -> tuple[float, list[Array]]:
        hidden = np.maximum(x @ self.weights[0], 0)
        out = hidden @ self.weights[1]
        if self.recipe.task == "classes":
            out = out - out.max(axis=1, keepdims=True)
            out = out - np.log(np.exp(out).sum(axis=1, keepdims=True))
            loss, error = -(out * y).sum() / len(x), (np.exp(out) - y) / len(x)
        else:
            loss, error = np.square(out - y).mean(), 2 * (out - y) / out.size
        return float(loss), [x.T @ (error @ self.weights[1].T * (hidden > 0)), hidden.T @ error]

    def _update(self, gradients: list[Array], rate: float) -> None:
        self.updates += 1
        self.moments = [(0.9 * m + g, 0.999 * v + 0.001 * g * g) for (m, v), g in zip(self.moments, gradients, strict=True)]
        changes = [m for m, _ in self.moments]
        if self.recipe.optimizer == "adam":
            changes = [0.1 * m / (1 - 0.9**self.updates) / (np.sqrt(v / (1 - 0.999**self.updates)) + 1e-8) for m, v in self.moments]
        self.weights = [each - rate * change for each, change in zip(self.weights, changes, strict=True)]


@cache
def _permutation(*seeds: int) -> NDArray[np.int64]:
    return np.random.default_rng(seeds).permutation(SAMPLES)
