"""The placeholders in ``restart.resume.args``."""

import json

import pytest
from pydantic import ValidationError

from orchestrator.jobs.spec.job_spec import JobSpec


def validate(when: str, argument: str) -> JobSpec:
    return JobSpec.model_validate_json(json.dumps({"command": ["true"], "restart": {"resume": {"when": when, "args": [argument]}}}))


@pytest.mark.parametrize(
    ("when", "argument", "problem"),
    [("last.pt", "{number}", "needs a wildcard"), ("*.pt", "{latest}", "has {latest}"), ("*.pt", "{number:06d}", "has {number:06d}")],
)
def test_a_placeholder_that_cannot_be_replaced_is_refused(when: str, argument: str, problem: str) -> None:
    with pytest.raises(ValidationError, match=problem):
        validate(when, argument)


@pytest.mark.parametrize("argument", ["ckpt={newest}", "{number}", '{"resume": true}', "${latest}"])
def test_other_braces_are_accepted(argument: str) -> None:
    validate("*.pt", argument)
