"""An output that can never be stored is refused at the submit, and not after the training."""

import pytest
from pydantic import ValidationError

from orchestrator.jobs.spec.errors import list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec

BASE = {"name": "a", "framework": "plain", "command": ["true"], "inputs": {"base": "/data"}}


@pytest.mark.parametrize("path", ["inputs", "inputs/base", "./inputs/base/tuned"])
def test_an_output_cannot_be_in_an_input(path: str) -> None:
    JobSpec.model_validate(BASE | {"outputs": {"model": "inputs/base-tuned"}})
    with pytest.raises(ValidationError) as caught:
        JobSpec.model_validate(BASE | {"outputs": {"model": path}})
    assert [problem.field for problem in list_field_errors(caught.value)] == ["outputs.model"]
