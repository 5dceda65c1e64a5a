"""Changes the spec of a job for a retry, or while it is active.

Changes are new values by dotted field name. PURE. Invariant: a changed spec is validated like a new
one, with the same error messages.

A JSON merge patch would not do: its null always removes, but ``checkpoint.every_steps: null`` has a
meaning.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import ValidationError

from keepstep.common.validation.field_paths import USER_NAMED_SECTIONS, split_field_name
from orchestrator.core.spec.errors import (
    FieldError,
    InvalidSpecError,
    list_field_errors,
    section_model,
)
from orchestrator.core.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.core.spec.sections import FOLLOW_GPUS

# Reset the first field if only the second one changes.
BELONGS_TO = {"strategy": "framework"}
LIVE_FIELDS = (
    "priority",
    "restart.max_user_errors",
    "restart.max_infrastructure",
    "restart.window_hours",
)
TWICE = "is changed twice; give one value"
NOT_OF_A_RETRY = (
    "a retry always starts from a checkpoint of its own job; "
    "choose it with `step`, or submit a new job"
)


def with_changes(spec: JobSpec, changes: Mapping[str, Any]) -> JobSpec:
    """Return ``spec`` with new values by dotted name. Raises InvalidSpecError.

    A mapping changes only the entries that it names. Null removes an entry of env, secrets, labels,
    inputs or outputs. For ranks, cores and memory, it lets the server choose.
    """
    document = dump_spec(spec)
    # The dump has defaults for the resources that the server is still to choose. Mark those with
    # null while the changes are applied.
    document["resources"] |= dict.fromkeys(spec.resources.left_open)
    if spec.roles is not None:
        del document["resources"]["processes_per_node"]  # follows from roles and nodes
    changed_paths: set[tuple[str, ...]] = set()
    for path, value in _flatten_changes(changes):
        if path in changed_paths:
            raise InvalidSpecError(FieldError(".".join(path), TWICE))
        changed_paths.add(path)
        _set_field(document, path, value)
    # Some fields depend on another one, as ``strategy`` does on ``framework``. If only the other
    # field changes, the dependent one returns to its default.
    for field, other in BELONGS_TO.items():
        if (other,) in changed_paths and (field,) not in changed_paths:
            del document[field]
    # Drop the nulls again, because the server chooses only resources that are left out.
    if isinstance(document["resources"], dict):
        document["resources"] = {
            name: value
            for name, value in document["resources"].items()
            if value is not None or name not in FOLLOW_GPUS
        }
    try:
        return JobSpec.model_validate(document)
    except ValidationError as error:
        raise InvalidSpecError(*list_field_errors(error)) from error


def with_live_changes(
    spec: JobSpec, changes: Mapping[str, Any]
) -> tuple[JobSpec, Mapping[str, str]]:
    """Return the spec of an active job with ``changes``, and the new values of its secrets.

    Secrets keep their names, because the launchers have checked those against what libraries read
    at import. Raises InvalidSpecError.
    """
    allowed = (*LIVE_FIELDS, *(f"secrets.{name}" for name in spec.secrets))
    # The error must not repeat a wrong name, because that may be a secret's value.
    if any(name not in allowed or value is None for name, value in changes.items()):
        text = (
            f"an active job takes new values only for {', '.join(allowed)}. "
            "For other changes, cancel it and use `keepstep retry --set`"
        )
        raise InvalidSpecError(FieldError("set", text))
    # Validate the whole changed spec, but take over only the two parts that hold the LIVE_FIELDS.
    changed, values = split_secret_values(with_changes(spec, changes))
    updated = spec.model_copy(update={"priority": changed.priority, "restart": changed.restart})
    return updated, values


def _flatten_changes(changes: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the path and the new value of each single change. Raises InvalidSpecError.

    A mapping for a section, or for a field such as ``env``, is one change for each of its entries.
    """
    for name, value in changes.items():
        path = split_field_name(name)
        # A retry always starts from a checkpoint of its own job, so this field cannot change.
        if path[0] == "start_from":
            raise InvalidSpecError(FieldError("start_from", NOT_OF_A_RETRY))
        info = JobSpec.model_fields.get(name)
        has_entries = info is not None and (
            name in USER_NAMED_SECTIONS or section_model(info) is not None
        )
        if has_entries and isinstance(value, Mapping):
            for entry_name, entry_value in value.items():
                yield (name, str(entry_name)), entry_value
        else:
            yield path, value


def _set_field(document: dict[str, Any], path: tuple[str, ...], value: Any) -> None:
    """Set the field at ``path`` in a dumped spec. The path has one to three parts.

    None removes an entry of a mapping such as ``env``. Raises InvalidSpecError.
    """
    if len(path) == 1:
        document[path[0]] = value
        return
    section, name, *below = path
    info = JobSpec.model_fields.get(section)
    # Create a section that is null. Do so for an unknown one too, which validation then reports.
    if document.get(section) is None and (info is None or section_model(info) is not None):
        document[section] = {}
    section_values = document.get(section)
    if not isinstance(section_values, dict):
        raise InvalidSpecError(
            FieldError(".".join(path), f"unknown field; {section} has no fields of its own")
        )
    # The cases are: a field of a nested section, an ordinary value, and the removal of an entry.
    if below:
        siblings = section_values.get(name)
        if not isinstance(siblings, dict | None):
            raise InvalidSpecError(
                FieldError(
                    ".".join(path), f"unknown field; {section}.{name} has no fields of its own"
                )
            )
        section_values[name] = {**(siblings or {}), below[0]: value}
    elif value is not None or section not in USER_NAMED_SECTIONS:
        section_values[name] = value
    elif name in section_values:
        del section_values[name]
    else:
        entry_names = ", ".join(sorted(section_values)) or "nothing"
        raise InvalidSpecError(
            FieldError(
                ".".join(path),
                f"does not exist, so it cannot be removed; {section} has {entry_names[:200]}",
            )
        )
