"""Which fields of a spec a retry may change, and to which values. Bad changes get the same errors as a new spec."""

from typing import Any

import pytest

from orchestrator.jobs.spec.changes import with_changes
from orchestrator.jobs.spec.errors import InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec, split_secret_values

ORIGINAL_FIELDS: dict[str, Any] = {
    "name": "a",
    "framework": "pytorch",
    "command": ["python", "train.py"],
    "env": {"LR": "1e-3", "OLD": "unchanged"},
    "labels": {"team.sub": "vision"},
    "secrets": {"TOKEN": "hunter2"},
    "checkpoint": {"every_steps": 100, "keep_last": 5},
}
ANY_SECRET = "any value"  # the compared specs keep only the names of their secrets


def original_spec(**replaced_fields: Any) -> JobSpec:
    spec, _ = split_secret_values(JobSpec.model_validate(ORIGINAL_FIELDS | replaced_fields))
    return spec


def apply_changes(changes: dict[str, Any]) -> JobSpec:
    spec, _ = split_secret_values(with_changes(original_spec(), changes))
    return spec


@pytest.mark.parametrize(
    ("changes", "replaced_fields"),
    [
        ({}, {}),
        ({"priority": 7}, {"priority": 7}),
        ({"env.LR": "1e-4"}, {"env": {"LR": "1e-4", "OLD": "unchanged"}}),
        ({"env": {"LR": "1e-4"}}, {"env": {"LR": "1e-4", "OLD": "unchanged"}}),
        ({"env.OLD": None, "env.NEW": ""}, {"env": {"LR": "1e-3", "NEW": ""}}),
        ({"checkpoint.every_steps": None}, {"checkpoint": {"every_steps": None, "keep_last": 5}}),
        ({"checkpoint": {"every_steps": 7}}, {"checkpoint": {"every_steps": 7, "keep_last": 5}}),
        ({"labels.team.sub": "audio", "labels.a.b.c": "1"}, {"labels": {"team.sub": "audio", "a.b.c": "1"}}),
        ({"labels": {"team.sub": None}}, {"labels": {}}),
        ({"command": ["python", "other.py"]}, {"command": ["python", "other.py"]}),
        ({"secrets.NEW": "abc"}, {"secrets": {"TOKEN": ANY_SECRET, "NEW": ANY_SECRET}}),
        ({"secrets.TOKEN": None}, {"secrets": {}}),
        ({"framework": "plain"}, {"framework": "plain"}),
    ],
)
def test_a_change_touches_only_the_fields_that_it_names(changes: dict[str, Any], replaced_fields: dict[str, Any]) -> None:
    assert apply_changes(changes) == original_spec(**replaced_fields)


@pytest.mark.parametrize(
    ("changes", "field", "message_part"),
    [
        ({"checkpoint.every_step": 5}, "checkpoint.every_step", "unknown field; did you mean `every_steps`?"),
        ({"resources.nodes.x": 5}, "resources.nodes.x", "nodes is not a mapping"),
        ({"gpus": 8}, "gpus", "did you mean `resources.gpus_per_node`?"),
        ({"resources.memory": 8}, "resources.memory", "did you mean `memory_gb`?"),
        ({"lr": 5}, "lr", "unknown field; known here: name"),
        ({"lr.x": 5}, "lr", "unknown field"),
        ({"": 5}, "", "unknown field"),
        ({"name.x": 5}, "name.x", "name is not a mapping"),
        ({"resources.nodes": 0}, "resources.nodes", "1 to 1024"),
        ({"resources.nodes": "two"}, "resources.nodes", "must be a whole number"),
        ({"resources": 2}, "resources", "must be a mapping"),
        ({"env.LR": [1]}, "env.LR", "must be a string"),
        ({"env.RANK": "1"}, "env.RANK", "is set by KeepStep"),
        ({"env.LOST": None}, "env.LOST", "does not exist, so it cannot be removed"),
        ({"env.TOKEN": "x"}, "secrets", "TOKEN: also in env"),
        ({"env.LR": "1", "env": {"LR": "2"}}, "env.LR", "is changed twice"),
        ({"start_from.step": 5}, "start_from", "choose it with `step`"),
        ({"working_dir": "."}, "working_dir", "which uploads the folder"),
    ],
)
def test_a_bad_change_gets_the_same_error_as_a_new_spec(changes: dict[str, Any], field: str, message_part: str) -> None:
    with pytest.raises(InvalidSpecError) as caught:
        apply_changes(changes)
    assert [problem.field for problem in caught.value.problems] == [field]
    assert message_part in caught.value.problems[0].message


def test_the_value_of_a_secret_is_in_no_error() -> None:
    with pytest.raises(InvalidSpecError) as caught:
        apply_changes({"secrets.NEW": ["hunter2"]})
    assert "hunter2" not in str(caught.value)


def test_processes_per_node_follow_changed_roles() -> None:
    fields = {"name": "a", "command": ["a"], "framework": "tensorflow", "strategy": "parameter_server", "roles": {"worker": 2}}
    changed = with_changes(JobSpec.model_validate(fields), {"roles.worker": 4, "resources.nodes": 2})
    assert changed.resources.processes_per_node == 3
