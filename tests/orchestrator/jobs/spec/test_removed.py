"""A submission with a field of 0.3 learns what to do instead."""

import pytest
from pydantic import ValidationError

from orchestrator.jobs.spec.errors import REMEDY_BY_REMOVED_FIELD, FieldError, list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec


@pytest.mark.parametrize(("name", "remedy"), REMEDY_BY_REMOVED_FIELD.items())
def test_a_removed_field_is_refused_with_its_remedy(name: str, remedy: str) -> None:
    section, _, field = name.partition(".")
    required = {"steps": 1} if section == "trial" else {}
    with pytest.raises(ValidationError) as refusal:
        JobSpec.model_validate({"name": "old", "command": ["true"], section: {field: 1, **required} if field else 1})
    assert list_field_errors(refusal.value) == [FieldError(name, f"was removed in 0.4; {remedy}")]


def test_a_rollback_for_a_rising_loss_is_refused_with_its_remedy() -> None:
    with pytest.raises(ValidationError, match=r"roll_back was removed in 0\.4; use auto"):
        JobSpec.model_validate({"name": "old", "command": ["true"], "restart": {"divergence": "roll_back"}})
