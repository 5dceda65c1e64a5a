"""A wrong runtime is refused at the submit, by field."""

from typing import Any

import pytest
from pydantic import ValidationError

from orchestrator.jobs.spec.changes import with_changes
from orchestrator.jobs.spec.errors import list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec

BASE = {"name": "a", "framework": "plain", "command": ["true"]}


@pytest.mark.parametrize(
    ("runtime", "field", "message_part"),
    [
        ({"python": 3.1}, "runtime.python", 'in quotes, as "3.10"'),
        ({"python": "3.9"}, "runtime.python", "3.10 or newer"),
        ({"packages": ["torch=2"]}, "runtime.packages.0", "is not a requirement"),
        ({"packages": ["a", "--index-url x"]}, "runtime.packages.1", "is not a requirement"),
        ({"packages": ["a @ https://me:hunter2@host/a.whl"]}, "runtime.packages.0", "put it into `secrets`"),
        ({"requirements": "../r.txt"}, "runtime.requirements", "inside working_dir"),
        ({"project": "."}, "runtime.project", "add `working_dir: .`"),
        ({"venv": "envs/x"}, "runtime.venv", "Absolute path"),
        ({"venv": "/x", "inherit": True}, "runtime.inherit", "remove one"),
    ],
)
def test_a_mistake_names_the_field_and_the_remedy(runtime: dict[str, Any], field: str, message_part: str) -> None:
    with pytest.raises(ValidationError) as caught:
        JobSpec.model_validate(BASE | {"runtime": runtime})
    (problem,) = list_field_errors(caught.value)
    assert (problem.field, message_part in problem.message, "hunter2" in problem.message) == (field, True, False)


def test_a_retry_can_add_a_runtime() -> None:
    packages = ["a[b]>=1", "./c", "-e .", "git+ssh://git@host/d.git@v1", "e @ git+https://${TOKEN}@host/e"]
    changed = with_changes(JobSpec.model_validate(BASE), {"runtime.packages": packages, "runtime.setup": "make all"})
    assert changed.runtime is not None
    assert (list(changed.runtime.packages), changed.runtime.setup) == (packages, ("bash", "-eo", "pipefail", "-c", "make all"))
    assert JobSpec.model_validate_json(changed.model_dump_json()) == changed
