"""Turns a job spec into the YAML of a form, and back.

PURE: a spec never makes the server read its own files or environment.
"""

from __future__ import annotations

from typing import Any

import yaml

from api.rest.submissions import validate_spec
from keepstep.client.submission import job_file
from keepstep.common.validation.secret_detection import find_secrets
from orchestrator.core.spec.errors import FieldError, InvalidSpecError
from orchestrator.core.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.core.spec.sections import FOLLOW_GPUS

EXAMPLE = """\
name: my-training
framework: pytorch
command: [python, train.py]
working_dir: .
resources: {nodes: 1, gpus_per_node: 0}
checkpoint: {every_steps: 100}
"""
NO_CODE = (
    "a web page cannot read your folder; "
    "choose a zip of it or another job’s code, or remove this line to run without code"
)
STAND_IN = "?"  # lets a secret that a retry keeps pass validation


def format_spec(spec: JobSpec) -> str:
    """Return the fields that differ from their defaults, with null for secrets and for variables
    that look like secrets.
    """
    fields = split_secret_values(spec)[0].model_dump(
        mode="json", exclude_defaults=True, exclude={"left_out"}
    )
    given = spec.resources.model_dump(include=set(FOLLOW_GPUS), exclude_unset=True)
    if given:
        fields["resources"] = fields.get("resources", {}) | given
    if spec.needs_strategy:
        del fields["strategy"]
    if spec.env:
        fields["env"] |= dict.fromkeys(find_secrets(spec.env))
    if spec.sweep and spec.sweep.metric:  # some metrics have no default goal
        fields["sweep"]["metric"]["goal"] = spec.sweep.metric.goal
    return yaml.safe_dump(fields, sort_keys=False, allow_unicode=True, width=120)


def parse_spec(text: str, bundle: str, parent: JobSpec | None) -> JobSpec:
    """Validate a spec as the REST API does.

    ``bundle``, unless empty, replaces its code. Raises BadInput, InvalidSpecError, HttpError. In a
    retry of ``parent``, a null variable gets its old value. A null secret stays null, which keeps
    its old value too.
    """
    fields = job_file.parse_job_file(text, "job spec") | ({"bundle": bundle} if bundle else {})
    if fields.pop("working_dir", None) is not None and fields.get("bundle") is None:
        raise InvalidSpecError(FieldError("working_dir", NO_CODE))
    _fill_nulls(fields, "env", parent.env if parent else {})
    kept = _fill_nulls(fields, "secrets", dict.fromkeys(parent.secrets if parent else (), STAND_IN))
    spec = validate_spec(fields)
    return spec.model_copy(update={"secrets": spec.secrets | dict.fromkeys(kept)})


def _fill_nulls(fields: dict[str, Any], key: str, old: dict[str, str]) -> list[str]:
    """Replace nulls in the section ``key`` with ``old`` values. Return their names."""
    section = fields.get(key)
    if not isinstance(section, dict):
        return []
    names = [name for name in old if section.get(name, "") is None]
    # A copy, or a YAML alias would show the values in another field.
    fields[key] = section | {name: old[name] for name in names}
    return names


def diff_specs(parent: JobSpec, edited: JobSpec) -> dict[str, Any]:
    """Return the changes for a retry by dotted field name. None removes an entry."""
    spec, secrets = split_secret_values(edited)
    old = _flatten_spec(parent)
    new = _flatten_spec(spec)
    removed = dict.fromkeys(old.keys() - new.keys())
    changed = {name: value for name, value in new.items() if value != old.get(name)}
    return removed | changed | {f"secrets.{name}": value for name, value in secrets.items()}


def _flatten_spec(spec: JobSpec) -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for name, value in dump_spec(spec).items():
        if name != "left_out":  # not in the form
            flat |= (
                {f"{name}.{inner}": item for inner, item in value.items()}
                if isinstance(value, dict)
                else {name: value}
            )
    return flat | {f"resources.{name}": None for name in spec.resources.left_open}
