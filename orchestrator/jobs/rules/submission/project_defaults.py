"""The fields and secrets that a project gives to its new jobs. PURE.

A project keeps its defaults by dotted name, such as ``{"resources.gpu_type": "H100"}``. What a job
says itself always wins.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from pydantic import ValidationError

from keepstep.common.validation.field_paths import ChangeError, change_fields, list_changes
from keepstep.common.validation.secret_detection import find_written_secret
from orchestrator.accounts.model.projects import Project
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError, list_field_errors
from orchestrator.jobs.spec.job_spec import JobSpec

# The other fields describe one job.
DEFAULTABLE = (
    "env",
    "runtime",
    "inputs",
    "resources",
    "checkpoint",
    "restart",
    "rehearse",
    "timeouts",
    "max_cost",
    "priority",
    "preemptible",
    "labels",
)
# Defaults are validated as part of this job.
SAMPLE_JOB = {
    "command": ["python", "train.py"],
    "bundle": "0" * 64,
    "resources": {"gpus_per_node": 1},
}


def change_defaults(old: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a project's defaults after ``changes``, which are dotted names or parts of a spec.

    None removes the default of a field, or those of a whole section.
    """
    defaults = dict(old)
    for path, value in list_changes(changes):
        changed = ".".join(path)
        # The names of labels and inputs may have dots, so there a longer name is another entry.
        has_parts = len(path) == 1 or path[0] not in ("labels", "inputs")
        defaults = {
            name: kept
            for name, kept in defaults.items()
            if name != changed and not (has_parts and name.startswith(f"{changed}."))
        }
        if value is not None:
            defaults[changed] = value
    return defaults


def check_defaults(defaults: Mapping[str, Any], secret_names: Collection[str]) -> None:
    """Raise InvalidSpecError unless a job could have these defaults and secrets."""
    for name in defaults:
        if name.partition(".")[0] not in DEFAULTABLE:
            text = f"cannot have a default; choose among {', '.join(DEFAULTABLE)}"
            raise InvalidSpecError(FieldError(f"defaults.{name.partition('.')[0][:100]}", text))
    try:
        fields = change_fields(SAMPLE_JOB, defaults)
        JobSpec.model_validate_json(json.dumps(fields | {"secrets": dict.fromkeys(secret_names)}))
    except ChangeError as error:
        raise InvalidSpecError(FieldError(f"defaults.{error.field}", error.message)) from None
    except ValidationError as error:
        problems = [
            FieldError(
                one.field if one.field == "secrets" else f"defaults.{one.field}", one.message
            )
            for one in list_field_errors(error)
        ]
        raise InvalidSpecError(*problems) from error
    exposed = find_written_secret(fields)
    if exposed:
        text = "looks like a secret, and all viewers of the project would see it; make it a secret"
        raise InvalidSpecError(FieldError(f"defaults.{exposed}", text))


def add_project_defaults(fields: Mapping[str, Any], project: Project) -> dict[str, Any]:
    """Return a job's fields, which are not validated yet, with the defaults that they leave open.

    Sections such as ``env`` and ``resources`` are merged entry by entry.
    """
    secrets = fields.get("secrets")
    own_secrets = {f"env.{name}" for name in secrets} if isinstance(secrets, dict) else set()
    defaults = {name: value for name, value in project.defaults.items() if name not in own_secrets}
    merged = change_fields({}, defaults)
    for name, own in fields.items():
        is_section = isinstance(own, dict) and isinstance(merged.get(name), dict)
        merged[name] = merged[name] | own if is_section else own
    resources = merged.get("resources")
    # A default type must not refuse the jobs that need no GPU.
    if isinstance(resources, dict) and not resources.get("gpus_per_node"):
        defaulted_type = project.defaults.get("resources.gpu_type")
        if defaulted_type and resources.get("gpu_type") == defaulted_type:
            merged["resources"] = resources | {"gpu_type": []}
    return merged


def list_project_secrets(spec: JobSpec, project: Project) -> tuple[str, ...]:
    """Return the names of the project's secrets that the job does not set itself."""
    return tuple(sorted(project.sealed_secrets.keys() - spec.secrets.keys() - spec.env.keys()))
