"""Changes the spec of a job for a retry, or while it is active.

Changes are new values by dotted field name. PURE. Invariant: a changed spec is validated like a new
one, with the same error messages.
"""

from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from keepstep.common.field_paths import ChangeError, change_fields
from orchestrator.jobs.spec.errors import (
    FieldError,
    InvalidSpecError,
    list_field_errors,
)
from orchestrator.jobs.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.jobs.spec.sections import FOLLOW_GPUS

# Reset the first field if only the second one changes.
BELONGS_TO = {"strategy": "framework"}
LIVE_FIELDS = (
    "priority",
    "max_cost",
    "preemptible",
    "restart.max_user_errors",
    "restart.max_infrastructure",
    "restart.window_hours",
    "timeouts.run_hours",
)
NOT_OF_A_RETRY = (
    "a retry always starts from a checkpoint of its own job; "
    "choose it with `step`, or submit a new job"
)


def with_changes(spec: JobSpec, changes: Mapping[str, Any]) -> JobSpec:
    """Return ``spec`` with new values by dotted name. Raises InvalidSpecError.

    A mapping changes only the entries that it names. Null removes an entry of env, secrets, labels,
    inputs or outputs. For ranks, cores and memory, it lets the server choose.
    """
    if any(name.partition(".")[0] == "start_from" for name in changes):
        raise InvalidSpecError(FieldError("start_from", NOT_OF_A_RETRY))
    document = dump_spec(spec)
    # The dump has defaults for the resources that the server is still to choose. Mark those with
    # null while the changes are applied.
    document["resources"] |= dict.fromkeys(spec.resources.left_open)
    if spec.roles is not None:
        del document["resources"]["processes_per_node"]  # follows from roles and nodes
    try:
        document = change_fields(document, changes)
    except ChangeError as error:
        raise InvalidSpecError(FieldError(error.field, error.message)) from None
    # Some fields depend on another one, as ``strategy`` does on ``framework``. If only the other
    # field changes, the dependent one returns to its default.
    for field, other in BELONGS_TO.items():
        if other in changes and field not in changes:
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
    removed = {name for name, value in changes.items() if value is None}
    if changes.keys() - allowed or removed - {"max_cost", "timeouts.run_hours"}:
        text = (
            f"an active job takes new values only for {', '.join(allowed)}. "
            "For other changes, cancel it and use `keepstep retry --set`"
        )
        raise InvalidSpecError(FieldError("set", text))
    # A borrower that could not be preempted would keep another project's quota.
    if changes.get("preemptible", True) is not True:
        text = (
            "can only become true, because the job may hold borrowed GPUs; "
            "cancel it, and retry it with false"
        )
        raise InvalidSpecError(FieldError("preemptible", text))
    # Validate the whole changed spec, but take over only the parts that hold the LIVE_FIELDS.
    changed, values = split_secret_values(with_changes(spec, changes))
    parts = {name.partition(".")[0] for name in LIVE_FIELDS}
    return spec.model_copy(update={part: getattr(changed, part) for part in parts}), values
