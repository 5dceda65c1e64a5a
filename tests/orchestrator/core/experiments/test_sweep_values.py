"""The section ``sweep``, and the members that follow from it."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import ValidationError

from orchestrator.core.spec.errors import list_field_errors
from orchestrator.core.spec.job_spec import JobSpec, dump_spec
from orchestrator.core.spec.sweep_values import member_spec
from tests.orchestrator.make import spec


def drawn(**sweep: Any) -> list[dict[str, str]]:
    given = spec(sweep=sweep)
    assert given.sweep is not None
    assert JobSpec.model_validate(dump_spec(given)) == given
    return [member_spec(given, number).env for number in range(given.sweep.size)]


def test_a_grid_has_every_combination() -> None:
    found = drawn(parameters={"A": [1e-4, True], "B": {"range": [3, 4]}})
    assert [" ".join(each.values()) for each in found] == ["0.0001 3", "0.0001 4", "true 3", "true 4"]


def test_random_values_follow_from_the_seed_and_never_change() -> None:
    parameters = {"LR": {"log_uniform": ["1e-5", 1e-1]}, "B": [32, 64]}
    found = drawn(parameters=parameters, count=400)
    assert found[:2] == drawn(parameters=parameters, count=2) != drawn(parameters=parameters, count=2, seed=1)
    assert 160 < sum(float(each["LR"]) < 1e-3 for each in found) < 240
    assert found[0] == {"LR": "5.3756e-05", "B": "32"}  # a running sweep must draw the same after an upgrade


def test_a_sample_of_a_grid_has_no_member_twice() -> None:
    assert len({tuple(each.values()) for each in drawn(parameters={"A": {"range": [1, 5]}, "B": [1, 2]}, count=9)}) == 9


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python t.py --lr $A --b=${A}", ("python", "t.py", "--lr", "0.1", "--b=0.1")),
        (["t", "$B", "$AB"], ("t", "x; y", "$AB")),
        (["sh", "-c", "echo $A $B"], ("sh", "-c", "echo 0.1 $B")),
        *((text, ("bash", "-eo", "pipefail", "-c", text)) for text in ("t $B", "t '$A' $A", "t $A | cat")),
    ],
)
def test_values_in_the_command(command: Any, expected: tuple[str, ...]) -> None:
    assert member_spec(spec(command=command, sweep={"parameters": {"A": [0.1], "B": ["x; y"]}}), 0).command == expected


X = {"parameters": {"X": [1, 2]}}


@pytest.mark.parametrize(
    ("fields", "field", "words"),
    [
        ({"sweep": {"parameters": {"X": {"uniform": [0, 1]}}}}, "sweep.count", "is required with uniform"),
        ({"sweep": {"parameters": {"X": {"log_uniform": [0, 1]}}}}, "sweep.parameters.X", "above 0"),
        ({"sweep": {"parameters": {"X": {"uniform": [2, "nan"]}}}}, "sweep.parameters.X", "the lower one first"),
        ({"sweep": {"parameters": {"X": 3}}}, "sweep.parameters.X", "must be a list of values"),
        ({"sweep": {"parameters": {"RANK": [1]}}}, "sweep.parameters.RANK", "is set by KeepStep"),
        ({"sweep": {"parameters": {"X": {"range": [0, 1e15]}}}}, "sweep.parameters", "more than 20000 combinations"),
        ({"sweep": X | {"count": 3}}, "sweep.count", "more than the 2 combinations"),
        ({"sweep": X | {"halving": {"min_steps": 1}}}, "sweep.metric", "is required for halving"),
        ({"sweep": X | {"halving": {"min_steps": 1}, "metric": {"name": "m"}}}, "success.steps", "is required for halving"),
        ({"sweep": X, "secrets": {"X": "x"}}, "sweep.parameters", "also in secrets"),
        ({"after": [{"job": "a", "state": "done"}]}, "after.0.state", "succeeded, failed, or ended"),
        ({"after": ["a"]}, "after.0", "must be a mapping"),
    ],
)
def test_refusals(fields: dict[str, Any], field: str, words: str) -> None:
    with pytest.raises(ValidationError) as raised:
        spec(**fields)
    [problem] = list_field_errors(raised.value)
    assert (problem.field, words in problem.message) == (field, True), problem
