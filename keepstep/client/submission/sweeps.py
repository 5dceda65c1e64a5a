"""Expands the section ``sweep`` of a job file into ordinary jobs, and ranks jobs by a metric. PURE.

Invariant: the values follow from the section alone, on every machine and in every release.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple

from keepstep.client.errors import BadInput
from keepstep.common.env_expansion import escape_dollars
from keepstep.common.validation import read_number
from keepstep.launcher.command.command_line import SHELL, split_command

if TYPE_CHECKING:
    from keepstep.schemas import Job, Metric


MAX_JOBS = 10_000
DEFAULT_PARALLEL = 8
FIELDS = ("parameters", "count", "seed", "max_parallel", "metric")
# Higher is better for scikit-learn's neg_log_loss. A loss scale does not measure quality.
_LOSS = re.compile(r"(?!.*(?<![a-z])(neg|negative|scale)(?![a-z])).*(?<![a-z])loss(?![a-z])")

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
    value = read_number(section.get(name, default))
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
    # Ends that are not two numbers stay NaN, and so fail the next check.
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


def is_loss(metric: str) -> bool:
    """Return whether a metric's name says that lower is better, as val_loss and Loss/train do."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", metric).lower()
    return _LOSS.match(words) is not None


def _parse_objective(written: object) -> Objective:
    if (
        not isinstance(written, dict)
        or not isinstance(written.get("name"), str)
        or not written.keys() <= {"name", "goal"}
    ):
        raise BadInput(
            "must be {name, goal}, such as {name: loss, goal: minimize}", field="sweep.metric"
        )
    if "goal" not in written and not is_loss(written["name"]):
        raise BadInput(
            "is required, because this metric is not a loss; use maximize or minimize",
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


NAME_LABEL = "sweep"
NUMBER_LABEL = "sweep.number"
DIGEST_LABEL = "sweep.digest"  # recognizes the jobs of an interrupted submit
MAX_NAME = 180  # leaves space for two numbers in the 200 characters of a job's name
_REFERENCE = re.compile(r"\$(?:([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\})")
# Values that may replace a variable: in any shell script, and in a line of only words.
_ONE_WORD = re.compile(r"[\w.,:/@%+-]+")
_ANY_WORDS = re.compile(r"[\w.,:/@%+= -]*")

Spec = dict[str, Any]


def expand_sweep(spec: Mapping[str, Any]) -> list[Spec]:
    """Return one spec for each set of the sweep's values. They still lack their own names.

    Raises BadInput for a bad ``sweep``. The server validates the other fields.
    """
    sweep = parse_sweep(spec.get("sweep"))
    for section in ("env", "labels"):
        if not isinstance(spec.get(section), dict | None):
            raise BadInput("must be a mapping of names to values", field=section)
    # The server would refuse only the second job, when the first is already queued.
    has_several_jobs = len(sweep.values) > 1
    match spec.get("restart"):
        case {"resume": {"when": str(when)}} if has_several_jobs and when.startswith("/"):
            raise BadInput(
                "is absolute, so the sweep's jobs would load each other's checkpoints. "
                "Save in the working directory, and use a relative path",
                field="restart.resume.when",
            )
    shared = {name: value for name, value in spec.items() if name != "sweep"}
    shared["max_parallel"] = {"label": NAME_LABEL, "jobs": sweep.max_parallel}
    if type(max_cost := read_number(spec.get("max_cost"))) in (int, float):
        shared["max_cost"] = max_cost / len(sweep.values)
    labels = (spec.get("labels") or {}) | {NAME_LABEL: "", DIGEST_LABEL: hash_spec(spec)[:12]}
    specs = [
        fill_values(shared, values) | {"labels": labels | {NUMBER_LABEL: str(number)}}
        for number, values in enumerate(sweep.values)
    ]
    # A shell hides the program from the server, which would then give some jobs fewer ranks.
    line = spec.get("command")
    if isinstance(line, str) and len({one["command"] == line for one in specs}) > 1:
        raise BadInput(
            "needs a shell for only some of the sweep's values, such as those with quotes "
            "or *. Write it as a list, which passes each value on unchanged",
            field="command",
        )
    return specs


def name_job(spec: Spec, sweep_name: str) -> Spec:
    """Return a spec from ``expand_sweep`` with its name and its sweep's label."""
    labels = spec["labels"] | {NAME_LABEL: sweep_name}
    return spec | {"name": f"{sweep_name}-{labels[NUMBER_LABEL]}", "labels": labels}


def hash_spec(spec: Mapping[str, Any]) -> str:
    """Return a hash of a spec without its secrets, which could be guessed from it."""
    public = {name: value for name, value in spec.items() if name != "secrets"}
    return hashlib.sha256(json.dumps(public, default=str).encode()).hexdigest()


def fill_values(spec: Spec, values: Mapping[str, str]) -> Spec:
    """Return the spec with ``values`` in its environment, and for $NAME in its command."""
    # Values are literal in the command, so a dollar sign must not expand in ``env`` either.
    env = (spec.get("env") or {}) | {name: escape_dollars(value) for name, value in values.items()}
    filled = spec | {"env": env}
    command = spec.get("command")
    if isinstance(command, str):
        filled["command"] = _fill_line(command, values)
    elif isinstance(command, list | tuple):
        filled["command"] = [
            _substitute(word, values, _ONE_WORD if previous == "-c" else None)
            if isinstance(word, str)
            else word
            for previous, word in pairwise(("", *command))
        ]
    return filled


def _fill_line(line: str, values: Mapping[str, str]) -> str:
    """Fill in the values if the line then needs no shell, because such a job starts faster.

    Otherwise the shell takes them from the environment.
    """
    filled = _substitute(line, values, _ANY_WORDS)
    # A single quote or an escaped dollar sign can keep a shell from expanding a variable.
    may_be_literal = re.search(r"'|\\\$", line)
    with suppress(ValueError):  # the server explains a quote that is not closed
        if not may_be_literal and tuple(split_command(filled)[:-1]) != SHELL:
            return filled
    return line


def _substitute(text: str, values: Mapping[str, str], allowed: re.Pattern[str] | None) -> str:
    """Replace $NAME and ${NAME}. Leave the variables whose values do not match ``allowed``."""

    def replace(reference: re.Match[str]) -> str:
        value = values.get(reference[1] or reference[2])
        if value is None or (allowed and not allowed.fullmatch(value)):
            return reference[0]
        return value

    return _REFERENCE.sub(replace, text)


class RankedJob(NamedTuple):
    """A job with its last value of a metric. ``score`` is None if that is missing or not finite."""

    job: Job
    score: float | None


def read_score(
    job: Job, metric: str, read_values: Callable[[str, Sequence[str]], Iterable[Metric]]
) -> float | None:
    """Return a job's last value of ``metric``. ``read_values``: ``Client.metric_values``."""
    # NaN arrives as text. Trainers report no score that is NaN, so a diverged job would otherwise
    # keep its last good one.
    if isinstance(job["metrics"].get("loss"), str):
        return None
    value = job["metrics"].get(metric)
    # A job shows only the metrics of its last step, and a validation may have been earlier.
    if value is None and job["attempt"]:
        for piece in read_values(job["id"], [metric]):
            _, _, value, _, _ = piece["points"][-1]
    return value if isinstance(value, int | float) else None


def sort_by_score(scored: Iterable[RankedJob], maximize: bool) -> list[RankedJob]:
    """Return the best job first. Jobs that have not succeeded follow, and those without a score."""
    sign = -1 if maximize else 1
    return sorted(
        scored,
        key=lambda one: (
            one.score is None,
            one.job["state"] != "SUCCEEDED",
            sign * (one.score or 0.0),
            one.job["created_at"],
        ),
    )
