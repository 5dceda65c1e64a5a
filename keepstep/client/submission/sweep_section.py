"""Reads the section ``sweep`` of a job file, and draws the values of its jobs. PURE.

Invariant: the values follow from the section alone, on every machine and in every release.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

from keepstep.client.errors import BadInput

MAX_JOBS = 10_000
DEFAULT_PARALLEL = 8
FIELDS = ("parameters", "count", "seed", "max_parallel", "metric")
_HIGHER_IS_BETTER = re.compile(
    r"(?<![a-z])(acc|accuracy|auc|auroc|bleu|f1|iou|map|precision|recall|reward|rouge)(?![a-z])"
)

Choices = tuple[str, ...] | range


class Interval(NamedTuple):
    """The values of a continuous parameter."""

    low: float
    high: float
    is_logarithmic: bool


class Objective(NamedTuple):
    """The metric that ranks jobs. ``goal`` is "minimize" or "maximize"."""

    metric: str
    goal: str


@dataclass(frozen=True)
class Sweep:
    """A valid section. ``values`` has the variables of each job, in the order of their numbers."""

    values: list[dict[str, str]]
    max_parallel: int
    objective: Objective | None


def parse_sweep(section: object) -> Sweep:
    """Validate the section ``sweep``, and draw its values. Raises BadInput."""
    if not isinstance(section, dict):
        raise BadInput("must be a mapping, such as {parameters: {LR: [0.01, 0.1]}}", field="sweep")
    given = {name: value for name, value in section.items() if value is not None}
    if "halving" in given:
        raise BadInput(
            "was removed in 0.4; remove it to run all jobs to their end, "
            "or stop weak ones with Optuna, as examples/char_lm/halving.py does",
            field="sweep.halving",
        )
    for name in given:
        if name not in FIELDS:
            raise BadInput(f"unknown field; use {', '.join(FIELDS)}", field=f"sweep.{name}")
    written = given.get("parameters")
    if not isinstance(written, dict) or not 1 <= len(written) <= 32:
        raise BadInput(
            "must name 1 to 32 variables, such as {LR: [0.01, 0.1]}", field="sweep.parameters"
        )
    parameters = {name: _parse_parameter(name, value) for name, value in written.items()}
    count = _read_integer(given, "count", range(1, MAX_JOBS + 1), default=0)
    seed = _read_integer(given, "seed", range(2**32), default=0)
    return Sweep(
        _draw_values(parameters, count, seed),
        _read_integer(given, "max_parallel", range(1, MAX_JOBS + 1), DEFAULT_PARALLEL),
        _parse_objective(given["metric"]) if "metric" in given else None,
    )


def _read_integer(section: Mapping[str, Any], name: str, allowed: range, default: int) -> int:
    value = section.get(name, default)
    if type(value) is not int or (name in section and value not in allowed):
        raise BadInput(
            f"must be a whole number from {allowed[0]} to {allowed[-1]}", field=f"sweep.{name}"
        )
    return value


def _parse_parameter(name: str, written: object) -> Choices | Interval:
    field = f"sweep.parameters.{name}"
    if isinstance(written, list | tuple):
        if not written or not all(isinstance(value, str | int | float) for value in written):
            raise BadInput("must have at least one value, and only strings or numbers", field=field)
        return tuple(
            str(value).lower() if isinstance(value, bool) else str(value) for value in written
        )
    if not isinstance(written, dict) or [*written] not in (["uniform"], ["log_uniform"], ["range"]):
        raise BadInput(
            "must be a list of values, {uniform: [low, high]}, "
            "{log_uniform: [low, high]} or {range: [first, last]}",
            field=field,
        )
    ((kind, ends),) = written.items()
    # Ends that are not two numbers stay NaN, and so fail the next check. YAML reads 1e-4 as text.
    low = high = math.nan
    with suppress(TypeError, ValueError, OverflowError):
        low, high = map(float, ends if isinstance(ends, list | tuple) else ())
    if not -1e15 <= low <= high <= 1e15:
        raise BadInput(
            f"{kind} needs two numbers between -10^15 and 10^15, the lower one first", field=field
        )
    if kind == "log_uniform" and low <= 0:
        raise BadInput("log_uniform needs numbers above 0; use uniform", field=field)
    if kind != "range":
        return Interval(low, high, is_logarithmic=kind == "log_uniform")
    if not (low.is_integer() and high.is_integer()):
        raise BadInput("range needs whole numbers; use uniform", field=field)
    return range(int(low), int(high) + 1)


def _parse_objective(written: object) -> Objective:
    if (
        not isinstance(written, dict)
        or not isinstance(written.get("name"), str)
        or not written.keys() <= {"name", "goal"}
    ):
        raise BadInput(
            "must be {name, goal}, such as {name: loss, goal: minimize}", field="sweep.metric"
        )
    name = written["name"].lower()
    if "goal" not in written and _HIGHER_IS_BETTER.search(name) and "loss" not in name:
        raise BadInput(
            "is required, because higher values of this metric are usually better; use maximize",
            field="sweep.metric.goal",
        )
    goal = written.get("goal", "minimize")
    if goal not in ("minimize", "maximize"):
        raise BadInput("must be minimize or maximize", field="sweep.metric.goal")
    return Objective(written["name"], goal)


def _draw_values(
    parameters: Mapping[str, Choices | Interval], count: int, seed: int
) -> list[dict[str, str]]:
    """Return the variables of ``count`` jobs, or with 0, of each point of the grid.

    If a parameter is continuous, all are drawn at random.
    """
    grid = {name: one for name, one in parameters.items() if not isinstance(one, Interval)}
    if len(grid) < len(parameters):
        if not count:
            raise BadInput(
                "is required with uniform or log_uniform; say how many jobs to draw",
                field="sweep.count",
            )
        return [
            {
                name: _pick_value(parameter, Random(f"{seed} {name} {number}").random())
                for name, parameter in parameters.items()
            }
            for number in range(count)
        ]
    size = math.prod(map(len, grid.values()))
    if count > size:
        raise BadInput(
            f"is more than the {size} combinations of the parameters; leave it out",
            field="sweep.count",
        )
    if (count or size) > MAX_JOBS:
        raise BadInput(
            f"have more than {MAX_JOBS} combinations; use fewer values, or set sweep.count",
            field="sweep.parameters",
        )
    indexes = _sample_indexes(size, count, seed) if 0 < count < size else range(size)
    return [_find_grid_point(grid, index) for index in indexes]


def _pick_value(parameter: Choices | Interval, quantile: float) -> str:
    """Return a parameter's value for a ``quantile`` in [0, 1)."""
    if not isinstance(parameter, Interval):
        return str(parameter[int(quantile * len(parameter))])
    low, high, is_logarithmic = parameter
    if is_logarithmic:
        value = math.exp(math.log(low) + quantile * math.log(high / low))
    else:
        value = low + quantile * (high - low)
    rounded = float(f"{value:.6g}")
    return repr(min(high, max(low, rounded)))  # rounding must not leave the interval


def _find_grid_point(grid: Mapping[str, Choices], index: int) -> dict[str, str]:
    """Return the values at ``index`` of a grid in which the last parameter changes fastest."""
    point = {}
    for name in reversed([*grid]):
        index, position = divmod(index, len(grid[name]))
        point[name] = str(grid[name][position])
    return dict(reversed(point.items()))


def _sample_indexes(size: int, count: int, seed: int) -> list[int]:
    """Return ``count`` different random indexes below ``size``.

    We avoid ``Random.sample``, because only ``Random.random`` gives the same numbers in every
    version of Python.
    """
    generator = Random(seed)
    # Each call gives 53 random bits. Join enough of them that the modulo is nearly uniform.
    bits = 53 * (1 + size.bit_length() // 32)
    indexes = dict[int, None]()  # an ordered set
    while len(indexes) < count:
        number = sum(int(generator.random() * 2**53) << shift for shift in range(0, bits, 53))
        indexes[number % size] = None
    return list(indexes)
