"""What a job spec accepts, and one clear message for each invalid field."""

from typing import Any

import pytest
from pydantic import ValidationError

from orchestrator.jobs.spec.errors import list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec, dump_redacted_spec, dump_spec

BASE: dict[str, Any] = {"name": "a", "framework": "pytorch", "command": ["python", "train.py"]}


def errors_for(**changes: Any) -> dict[str, str]:
    """Return the message for each field of a spec that is refused."""
    with pytest.raises(ValidationError) as caught:
        JobSpec.model_validate({**BASE, **changes})
    found = list_field_errors(caught.value)
    assert len({p.field for p in found}) == len(found)
    return {p.field: p.message for p in found}


INVISIBLE_CHARACTERS = "\x9b\xad\u200b\u200e\u200f\u202a\u202e\u2060\u2066\u2069\ufeff\U000e0041"


@pytest.mark.parametrize("name", ["训练🚀", "e\u0301", "-rf", "CON.", "a b", "x" * 200, "job-1", "ＪＯＢ", "job-aaaaaaaaaaaaa"])
def test_a_name_is_kept_exactly(name: str) -> None:
    spec = JobSpec.model_validate({**BASE, "name": name})
    assert spec.name == name
    assert JobSpec.model_validate(dump_spec(spec)) == spec


@pytest.mark.parametrize(
    ("name", "message_part"),
    [
        ("", "too short"),
        (" ", "space"),
        ("a ", "space"),
        ("a/../../b", "'/'"),
        ("..", "'..'"),
        ("x" * 201, "1 to 200"),
        ("a\x00b", "contains the invisible character U+0000"),
        ("a\u2028b", "contains the invisible character U+2028"),
        ("a\x7f", "contains the invisible character U+007F"),
        *((f"a{mark}b", f"contains the invisible character U+{ord(mark):04X}; remove it") for mark in INVISIBLE_CHARACTERS),
        ("\ud800", "surrogates"),
        ("job-abcdefghijk2", "job id"),
        ([7], "string"),
        (None, "string"),
    ],
)
def test_an_invalid_name_is_refused_with_the_reason(name: object, message_part: str) -> None:
    assert message_part in errors_for(name=name)["name"]


@pytest.mark.parametrize(
    ("command", "field", "message_part"),
    [
        ([], "command", "1 to 1000"),
        ([""], "command", "first"),
        (["a", "b\0"], "command", "NUL"),
        (["a", None], "command.1", "string"),
        ("python 'train.py", "command", "not closed"),
        (" ", "command", "1 to 1000"),
        (["a"] * 1001, "command", "1000"),
        (["a", "é" * 65536], "command", "131072"),
        (None, "command", "list"),
    ],
)
def test_an_invalid_command_is_refused_with_the_reason(command: object, field: str, message_part: str) -> None:
    assert message_part in errors_for(command=command)[field]


INVALID_VALUES: list[tuple[str, str, Any]] = [
    ("resources", "nodes", 0),
    ("resources", "nodes", -1),
    ("resources", "nodes", 1.5),
    ("resources", "nodes", "2.5"),
    ("resources", "nodes", True),
    ("resources", "nodes", 10**9),
    ("resources", "nodes", None),
    ("resources", "processes_per_node", 0),
    ("resources", "processes_per_node", 65),
    ("resources", "min_nodes", 2),
    ("resources", "gpus_per_node", -1),
    ("resources", "cpus_per_node", 0),
    ("resources", "cpus_per_node", float("nan")),
    ("resources", "cpus_per_node", True),
    ("resources", "memory_gb", float("inf")),
    ("resources", "devices_per_node", 2),
    ("resources", "gpus", 1),
    ("restart", "max_user_errors", -1),
    ("restart", "max_infrastructure", "many"),
    ("restart", "window_hours", 0),
    ("timeouts", "grace_s", "soon"),
    ("timeouts", "grace_s", 3601),
    ("timeouts", "hang_s", "never"),
    ("timeouts", "hang_s", 0),
    ("timeouts", "silence_s", 0),
    ("success", "steps", 0),
    ("success", "files", "out.pt"),
    ("timeouts", "run_hours", -1),
    ("checkpoint", "keep_last", 1),
    ("checkpoint", "every_steps", 0),
    ("checkpoint", "every_steps", "10.000"),
    ("checkpoint", "every_steps", True),
    ("checkpoint", "every_seconds", 0),
    ("checkpoint", "every_seconds", "often"),
    ("checkpoint", "storage", "relative/path"),
    ("checkpoint", "snapshot_every_steps", 0.5),
]


@pytest.mark.parametrize(("section", "field", "value"), INVALID_VALUES)
def test_an_invalid_value_is_reported_under_its_field(section: str, field: str, value: object) -> None:
    assert list(errors_for(**{section: {field: value}})) == [f"{section}.{field}"]


def test_every_bad_field_is_reported_once() -> None:
    found = errors_for(
        name="", command=[], priority="high", color="red", resources={"nodes": "?", "processes_per_node": 0}, timeouts={"hang_s": "x"}
    )
    assert set(found) == {"name", "command", "priority", "color", "resources.nodes", "resources.processes_per_node", "timeouts.hang_s"}
    assert "1 to 1024" in found["resources.nodes"]
    assert "known here: name, framework" in found["color"]


def test_too_many_ranks_are_refused_as_impossible() -> None:
    assert "64000 ranks" in errors_for(resources={"nodes": 1000, "processes_per_node": 64})["resources.processes_per_node"]


@pytest.mark.parametrize(
    ("framework", "given", "chosen"),
    [("pytorch", None, "ddp"), ("pytorch", "ddp", "ddp"), ("tensorflow", None, "mirrored"), ("plain", None, None)],
)
def test_the_strategy_follows_the_framework(framework: str, given: str | None, chosen: str | None) -> None:
    assert JobSpec.model_validate({**BASE, "framework": framework, "strategy": given}).strategy == chosen


WITH_ROLES = {"framework": "tensorflow", "strategy": "parameter_server", "roles": {"worker": 2}}
URLS_WITH_SECRETS = [
    "ftp://bob:hunter2@host/x",
    *(f"s3://bucket/x?{name}=hunter2" for name in ("secret", "password", "pwd", "key", "token", "a=1&aws_secret_access_key", "%74oken")),
    "abfs://files@account.dfs.core.windows.net/x?sv=2026-01-01&se=2027&sr=c&sig=hunter2%3D",
    "https://b.s3.amazonaws.com/x?X-Amz-Expires=9&X-Amz-Signature=hunter2",
    "gs://b/x#access_token=hunter2",
]


@pytest.mark.parametrize(
    ("changes", "field", "message_part"),
    [
        ({"framework": "mxnet"}, "framework", "not one of"),
        ({"framework": "tensorflow", "strategy": "parameter_server"}, "roles", "is required"),
        ({"framework": "lightning", "command": "torchrun --nnodes 7 a.py"}, "command", "nnodes of torchrun is 7, but resources.nodes"),
        ({"trial": {"steps": 5}, "success": {"steps": 6}}, "success.steps", "more than trial.steps = 5"),
        ({"roles": {"worker": 2}}, "roles", "only with strategy parameter_server"),
        (WITH_ROLES | {"roles": {"chief": 2, "worker": 1}}, "roles.chief", "exactly 1"),
        (WITH_ROLES | {"resources": {"nodes": 3}}, "resources.nodes", "roles has 4 ranks"),
        (WITH_ROLES | {"resources": {"processes_per_node": 2}}, "resources.processes_per_node", "4 per node"),
        (WITH_ROLES | {"resources": {"nodes": 2, "min_nodes": 1}}, "resources.min_nodes", "cannot shrink"),
        ({"framework": "plain", "strategy": "ddp"}, "strategy", "leave it out"),
        ({"framework": "tensorflow", "strategy": "mirrored", "resources": {"nodes": 2}}, "resources.nodes", "one node"),
        ({"framework": "tensorflow", "resources": {"processes_per_node": 2}}, "resources.processes_per_node", "devices_per_node"),
        (
            {"framework": "tensorflow", "resources": {"gpus_per_node": 1, "devices_per_node": 2}},
            "resources.devices_per_node",
            "gpus_per_node",
        ),
        ({"working_dir": "."}, "working_dir", "which uploads the folder"),
        ({"bundle": "A" * 64}, "bundle", "64 lower-case"),
        ({"env": {"KEEPSTEP_X": "1"}}, "env.KEEPSTEP_X", "is set by KeepStep for each rank; remove it"),
        ({"command": [None]}, "command.0", "quotes, got None"),
        ({"timeouts": {"hang_s": -1}}, "timeouts.hang_s", "is out of range, got -1"),
        ({"checkpoint": {"storage": "file://here"}}, "checkpoint.storage", "absolute"),
        ({"checkpoint": {"storage": "ftp://bob:pw@host/x"}}, "checkpoint.storage", "must not contain a password"),
        ({"checkpoint": {"storage": "ftp://bob:p/w@host/x"}}, "checkpoint.storage", "must not contain a password"),
        *(({"checkpoint": {"storage": url}}, "checkpoint.storage", "put credentials into") for url in URLS_WITH_SECRETS),
        ({"env": {"A": None}}, "env.A", "has no value; give one"),
        ({"env": {"1A": "x"}}, "env.1A", "letters"),
        ({"env": {"A": [1]}}, "env.A", "quotes"),
        ({"env": {"A": "\0"}}, "env", "NUL"),
        ({"labels": {"a=b": "x"}}, "labels.a=b", "letters"),
        ({"labels": {"team": "a\u202eb"}}, "labels.team", "contains the invisible character U+202E"),
        ({"labels": {"te\u200bam": "a"}}, "labels.te\u200bam", "contains the invisible character U+200B"),
        ({"env": {"A\u200b": "a"}}, "env.A\u200b", "contains the invisible character U+200B"),
        ({"secrets": {"A\u200b": "a"}}, "secrets", "contains the invisible character U+200B"),
        ({"checkpoint": {"storage": "/data\u200b"}}, "checkpoint.storage", "contains the invisible character U+200B"),
    ],
)
def test_an_invalid_spec_gets_one_error_that_explains_it(changes: dict[str, Any], field: str, message_part: str) -> None:
    found = errors_for(**changes)
    assert list(found) == [field]
    assert message_part in found[field]


def test_an_error_repeats_no_secret_of_a_url() -> None:
    for url in URLS_WITH_SECRETS:
        assert "hunter2" not in errors_for(checkpoint={"storage": url})["checkpoint.storage"]


@pytest.mark.parametrize(
    "url", ["/data/x?token=y", "s3://b/x?versionId=7&token=", "gs://b/keys/x", "abfs://files@account.net/x", "s3://b/a=b"]
)
def test_storage_without_a_secret_is_taken(url: str) -> None:
    assert JobSpec.model_validate({**BASE, "checkpoint": {"storage": url}}).checkpoint.storage == url


def test_a_url_with_a_secret_in_the_environment_is_not_shown() -> None:
    env = {f"URL_{number}": url for number, url in enumerate(URLS_WITH_SECRETS)} | {"DOCS": "https://x.org/a?page=2"}
    spec = JobSpec.model_validate({**BASE, "env": env})
    assert [name for name, value in dump_redacted_spec(spec)["env"].items() if value is not None] == ["DOCS"]


def test_reserved_names_are_reported_along_with_bad_values() -> None:
    assert sorted(errors_for(env={"A": [], "RANK": "0", "MASTER_PORT": "1"})) == ["env.A", "env.MASTER_PORT", "env.RANK"]


def test_hidden_fields_are_valid_but_not_in_the_schema() -> None:
    hidden = {"trial"}
    schema = JobSpec.model_json_schema()
    assert not hidden & schema["properties"].keys()
    assert list(schema["$defs"]["Success"]["properties"]) == ["steps"]
    fields = {"name": "a", "framework": "plain", "command": ["true"]}
    old = dump_redacted_spec(JobSpec.model_validate(fields | {"trial": {"steps": 5}, "success": {"files": ["model.pt"]}}))
    assert (old["trial"]["steps"], old["success"]["files"]) == (5, ["model.pt"])
