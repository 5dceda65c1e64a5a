"""The sections of the job spec that are about several jobs: ``after`` and ``sweep``.

PURE.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, model_validator

from orchestrator.core.spec.sections import SpecSection
from orchestrator.core.spec.value_types import EnvName, make_spec_error

MAX_MEMBERS = 20_000
SweepParameter = (
    tuple[str, ...] | dict[Literal["uniform", "log_uniform", "range"], tuple[float, float]]
)
_HIGHER_IS_BETTER = re.compile(
    r"(?<![a-z])(acc|accuracy|auc|auroc|bleu|f1|iou|map|precision|recall|reward|rouge)(?![a-z])",
    re.IGNORECASE,
)
_FORMS = (
    "must be a list of values, {uniform: [low, high]}, {log_uniform: [low, "
    "high]} or {range: [first, last]}"
)


class After(SpecSection):
    """A job that must end first."""

    job: str = Field(
        min_length=1,
        max_length=200,
        description="Id or name of the job. KeepStep replaces a name by the id at submit.",
    )
    state: Literal["succeeded", "failed", "ended"] = Field(
        default="succeeded", description="succeeded, failed, or ended in any way."
    )


def _parse_parameter(value: object) -> SweepParameter:
    """Validate a sweep's parameter: a list of values, or one kind of interval with its two ends.

    This reports one error, where pydantic would report one for each form that it might have.
    """
    if isinstance(value, list | tuple):
        return _parse_value_list(value)
    if not (
        isinstance(value, dict)
        and len(value) == 1
        and value.keys() <= {"uniform", "log_uniform", "range"}
    ):
        raise make_spec_error(_FORMS)
    ((kind, ends),) = value.items()
    # Ends that are not two numbers stay NaN, and so fail the check of the range.
    low = math.nan
    high = math.nan
    with suppress(TypeError, ValueError, OverflowError):
        # YAML reads 1e-4 as text.
        low, high = map(float, ends if isinstance(ends, list | tuple) else ())
    if not -1e15 <= low <= high <= 1e15:
        raise make_spec_error(
            f"{kind} needs two numbers between -10^15 and 10^15, the lower one first"
        )
    if kind == "log_uniform" and low <= 0:
        raise make_spec_error("log_uniform needs numbers above 0; use uniform")
    if kind == "range" and not (low.is_integer() and high.is_integer()):
        raise make_spec_error("range needs whole numbers; use uniform")
    return {kind: (low, high)}


def _parse_value_list(given: list[object] | tuple[object, ...]) -> tuple[str, ...]:
    """Validate a parameter's list of values, and return them as the texts of a variable."""
    if not 1 <= len(given) <= MAX_MEMBERS or not all(
        isinstance(value, str | int | float) for value in given
    ):
        raise make_spec_error(f"must have 1 to {MAX_MEMBERS} strings or numbers")
    values = tuple(str(value).lower() if isinstance(value, bool) else str(value) for value in given)
    if any(len(value) > 1000 or not value.isprintable() for value in values):
        raise make_spec_error("each value must have at most 1000 characters, all printable")
    return values


def list_choices(parameter: SweepParameter) -> tuple[str, ...] | range | None:
    """Return the values that a parameter can have; None if it is continuous."""
    if isinstance(parameter, tuple):
        return parameter
    if "range" not in parameter:
        return None
    first, last = parameter["range"]
    return range(int(first), int(last) + 1)


class SweepMetric(SpecSection):
    """How to rank the members."""

    name: str = Field(
        min_length=1, max_length=200, description="A metric of `run.step`, 1 to 200 characters."
    )
    goal: Literal["minimize", "maximize"] = Field(
        default="minimize", description="minimize or maximize."
    )

    @model_validator(mode="after")
    def _default_is_plausible(self) -> SweepMetric:
        """Refuse the default goal, minimize, for a metric whose name suggests the opposite."""
        # A name such as "reward_loss" has one of those words, but lower is still better.
        if (
            "goal" not in self.model_fields_set
            and _HIGHER_IS_BETTER.search(self.name)
            and "loss" not in self.name.lower()
        ):
            raise make_spec_error(
                "is required, because higher values of this metric are usually better; "
                "use maximize",
                "sweep.metric.goal",
            )
        return self


class Halving(SpecSection):
    """Successive halving: all members stop at a rung, and only the best go on."""

    min_steps: int = Field(
        ge=1, le=10**12, description="Steps to the first rung, from 1 to below `success.steps`."
    )
    factor: int = Field(
        default=3,
        ge=2,
        le=100,
        description="One in this many goes on, to a rung this many times as far; 2 to 100.",
    )


class Sweep(SpecSection):
    """Jobs that differ in their variables."""

    parameters: dict[EnvName, Annotated[SweepParameter, BeforeValidator(_parse_parameter)]] = Field(
        min_length=1,
        max_length=32,
        description=(
            "1 to 32 variables, each with a list of values, {uniform: [low, high]}, "
            "{log_uniform: [low, high]} or {range: [first, last]}. "
            "`$NAME` in the command stands for the value."
        ),
    )
    count: int | None = Field(
        default=None,
        ge=1,
        le=MAX_MEMBERS,
        description=(
            f"Members with random values, 1 to {MAX_MEMBERS}; null: one for each combination."
        ),
    )
    seed: int = Field(
        default=0, ge=0, lt=2**32, description="The same seed draws the same values; 0 to 2^32 - 1."
    )
    max_parallel: int = Field(
        default=8,
        ge=1,
        le=1000,
        description="Members that run or wait for nodes at a time, 1 to 1000.",
    )
    metric: SweepMetric | None = Field(
        default=None, description="{name, goal}: ranks the members; null: all of them must succeed."
    )
    halving: Halving | None = Field(
        default=None, description="{min_steps, factor}; null: all members run to the end."
    )

    @property
    def combinations(self) -> int | None:
        """The number of parameter combinations; None if a parameter is continuous."""
        count = 1
        for parameter in self.parameters.values():
            choices = list_choices(parameter)
            if not choices:
                return None
            count *= len(choices)
        return count

    @property
    def size(self) -> int:
        """The number of members. A continuous sweep without a count has 0, and is invalid."""
        return self.count or self.combinations or 0

    @property
    def parallel(self) -> int:
        return min(self.size, self.max_parallel)

    @model_validator(mode="after")
    def _has_a_size(self) -> Sweep:
        """Check that the number of members is known and possible, and that halving has a metric."""
        # ``size`` is ``count``, or else the number of combinations. It is 0 if there is neither.
        if not self.size:
            raise make_spec_error(
                "is required with uniform or log_uniform; say how many members to draw",
                "sweep.count",
            )
        if self.size > MAX_MEMBERS:
            raise make_spec_error(
                f"have more than {MAX_MEMBERS} combinations; use fewer values, or set sweep.count",
                "sweep.parameters",
            )
        # With a continuous parameter, ``combinations`` is None, and any allowed count is fine.
        if self.size > (self.combinations or MAX_MEMBERS):
            raise make_spec_error(
                f"is more than the {self.combinations} combinations of the parameters; "
                "leave it out",
                "sweep.count",
            )
        if self.halving is not None and self.metric is None:
            raise make_spec_error(
                "is required for halving; for example, use {name: loss, goal: minimize}",
                "sweep.metric",
            )
        return self
