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

from keepstep.common.validation.field_paths import (
    ENTRIES,
    GOAL_REQUIRED,
    lacks_goal,
    split_field_name,
)
from orchestrator.core.spec.errors import (
    FieldError,
    InvalidSpecError,
    list_field_errors,
    section_model,
)
from orchestrator.core.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.core.spec.sections import FOLLOW_GPUS

# Reset the first field if only the second one changes.
BELONGS_TO = {"strategy": "framework", "left_out": "bundle"}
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
    whole = dump_spec(spec)
    whole["resources"] |= dict.fromkeys(spec.resources.left_open)
    if spec.roles is not None:
        del whole["resources"]["processes_per_node"]  # follows from roles and nodes
    if lacks_goal(changes):
        raise InvalidSpecError(FieldError("sweep.metric.goal", GOAL_REQUIRED))
    changed: set[tuple[str, ...]] = set()
    for where, value in _leaves(changes):
        if where in changed:
            raise InvalidSpecError(FieldError(".".join(where), TWICE))
        changed.add(where)
        _put(whole, where, value)
    for field, other in BELONGS_TO.items():
        if (other,) in changed and (field,) not in changed:
            del whole[field]
    if isinstance(whole["resources"], dict):
        whole["resources"] = {
            name: value
            for name, value in whole["resources"].items()
            if value is not None or name not in FOLLOW_GPUS
        }
    try:
        return JobSpec.model_validate(whole)
    except ValidationError as error:
        raise InvalidSpecError(*list_field_errors(error)) from error


def with_live_changes(
    spec: JobSpec, changes: Mapping[str, Any]
) -> tuple[JobSpec, Mapping[str, str]]:
    """Return the spec of an active job with ``changes``, and the new values of its secrets. Raises
    InvalidSpecError.

    Secrets keep their names, because the launchers have checked those against what libraries read
    at import.
    """
    allowed = (*LIVE_FIELDS, *(f"secrets.{name}" for name in spec.secrets))
    # A wrong name may be a secret's value.
    if any(name not in allowed or value is None for name, value in changes.items()):
        text = (
            f"an active job takes new values only for {', '.join(allowed)}. "
            "For other changes, cancel it and use `keepstep retry --set`"
        )
        raise InvalidSpecError(FieldError("set", text))
    changed, values = split_secret_values(with_changes(spec, changes))
    return spec.model_copy(
        update={"priority": changed.priority, "restart": changed.restart}
    ), values


def _leaves(changes: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name, value in changes.items():
        where = split_field_name(name)
        if where[0] == "start_from":
            raise InvalidSpecError(FieldError("start_from", NOT_OF_A_RETRY))
        info = JobSpec.model_fields.get(name)
        if (
            isinstance(value, Mapping)
            and info is not None
            and (name in ENTRIES or section_model(info) is not None)
        ):
            yield from (((name, str(inner)), item) for inner, item in value.items())
        else:
            yield where, value


def _put(whole: dict[str, Any], where: tuple[str, ...], value: Any) -> None:
    if len(where) == 1:
        whole[where[0]] = value
        return
    section, name, *below = where
    info = JobSpec.model_fields.get(section)
    if whole.get(section) is None and (info is None or section_model(info) is not None):
        whole[section] = {}
    inner = whole.get(section)
    if not isinstance(inner, dict):
        raise InvalidSpecError(
            FieldError(".".join(where), f"unknown field; {section} has no fields of its own")
        )
    if below:
        siblings = inner.get(name)
        if not isinstance(siblings, dict | None):
            raise InvalidSpecError(
                FieldError(
                    ".".join(where), f"unknown field; {section}.{name} has no fields of its own"
                )
            )
        inner[name] = {**(siblings or {}), below[0]: value}
    elif value is not None or section not in ENTRIES:
        inner[name] = value
    elif name in inner:
        del inner[name]
    else:
        known = ", ".join(sorted(inner)) or "nothing"
        raise InvalidSpecError(
            FieldError(
                ".".join(where),
                f"does not exist, so it cannot be removed; {section} has {known[:200]}",
            )
        )
