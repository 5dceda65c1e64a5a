"""What the forms about a job offer: its actions, and its spec as YAML to edit.

PURE: a spec never makes the server read its own files or environment.
"""

from typing import Any

from api.rest.submissions import validate_own_fields, validate_spec
from keepstep.client.errors import BadInput
from keepstep.client.submission import job_file
from keepstep.client.submission.yaml_text import format_yaml
from keepstep.common.secrets import find_secrets
from keepstep.schemas.jobs import DrillFault
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.allowed_requests import JobVerb, VerbEffect, find_verb_effect
from orchestrator.jobs.spec.errors import FieldError, InvalidSpecError
from orchestrator.jobs.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.jobs.spec.sections import FOLLOW_GPUS
from orchestrator.use_cases import UseCases

FAULTS: dict[DrillFault, str] = {
    "kill": "Kill the rank",
    "stop": "Freeze the rank with SIGSTOP",
    "hang": "Make the rank hang",
    "oom": "Let the rank run out of memory",
    "exit": "Let the rank exit",
    "agent": "Kill KeepStep’s process on the rank’s node",
    "gpu": "Play a fatal GPU fault on the rank’s node, for all its jobs",
    "corrupt_checkpoint": "Damage the newest checkpoint for good",
}
# The harmful ones last.
ORDER = (JobVerb.SUSPEND, JobVerb.RESUME, JobVerb.RETRY, JobVerb.CANCEL, JobVerb.DELETE)


def list_job_actions(job: Job) -> list[str]:
    """Return the actions that would change the job now."""
    actions = [str(verb) for verb in ORDER if find_verb_effect(verb, job) is VerbEffect.DOES]
    if job.state is JobState.SUSPENDED and JobVerb.SUSPEND in actions:  # KeepStep has suspended it
        actions.remove(JobVerb.SUSPEND)
    if job.state is JobState.RUNNING and job.stop is None:
        return ["drill", *actions]
    return actions


EXAMPLE = """\
name: my-training
framework: pytorch
command: [python, train.py]
working_dir: .
resources: {nodes: 1, gpus_per_node: 0}
"""
NO_CODE = (
    "a web page cannot read your folder; "
    "choose a zip of it or another job’s code, or remove this line to run without code"
)
STAND_IN = "?"  # lets a secret that a retry keeps pass validation


def format_spec(spec: JobSpec) -> str:
    """Return the spec as YAML for the form, with only the fields that differ from their defaults.

    Secrets, and variables that look like secrets, are null.
    """
    public_spec, _ = split_secret_values(spec)
    fields = public_spec.model_dump(mode="json", exclude_defaults=True)
    # KeepStep chooses the resources in ``FOLLOW_GPUS`` if a spec leaves them out. So keep those
    # that the user has set, even if they equal the default.
    explicit_resources = spec.resources.model_dump(include=set(FOLLOW_GPUS), exclude_unset=True)
    if explicit_resources:
        fields["resources"] = fields.get("resources", {}) | explicit_resources
    # The user has named no strategy, and the default one cannot use several nodes. Leave it out, so
    # that the server chooses one that can.
    if spec.needs_strategy:
        del fields["strategy"]
    if spec.env:
        fields["env"] |= dict.fromkeys(find_secrets(spec.env))
    return format_yaml(fields)


def read_command(text: str) -> object:
    """Return the command of a spec that is not validated yet; None if it cannot be parsed."""
    try:
        return job_file.parse_job_file(text, "job spec").get("command")
    except BadInput:  # ``parse_spec`` reports that, once the user's zip is safely stored
        return None


def parse_spec(use_cases: UseCases, text: str, bundle: str, parent: JobSpec | None) -> JobSpec:
    """Validate a spec as the REST API does.

    ``bundle``: the SHA-256 of stored code that replaces the spec's own, unless it is empty.
    ``parent``: the spec of the job to retry. The form shows its secrets and secret-looking
    variables as null. A variable that is still null gets its old value here. A secret stays null,
    which tells the retry to keep its old value. Raises BadInput, InvalidSpecError, HttpError.
    """
    fields = dict(job_file.parse_job_file(text, "job spec"))
    if bundle:
        fields["bundle"] = bundle
    working_dir = fields.pop("working_dir", None)
    if working_dir is not None and fields.get("bundle") is None:
        raise InvalidSpecError(FieldError("working_dir", NO_CODE))
    _fill_nulls(fields, "env", parent.env if parent else {})
    # A null secret would fail validation. So it gets a stand-in, and becomes null again afterward.
    stand_ins = dict.fromkeys(parent.secrets if parent else (), STAND_IN)
    kept_secrets = _fill_nulls(fields, "secrets", stand_ins)
    # A retry keeps the defaults that its parent got from the project.
    spec = validate_own_fields(use_cases, fields) if parent else validate_spec(use_cases, fields)
    return spec.model_copy(update={"secrets": spec.secrets | dict.fromkeys(kept_secrets)})


def _fill_nulls(fields: dict[str, Any], key: str, old: dict[str, str]) -> list[str]:
    """Replace nulls in the section ``key`` with ``old`` values. Return their names."""
    section = fields.get(key)
    if not isinstance(section, dict):
        return []
    names = [name for name in old if section.get(name, "") is None]
    # Change a copy, or a YAML alias would show the values in another field.
    fields[key] = section | {name: old[name] for name in names}
    return names


def diff_specs(parent: JobSpec, edited: JobSpec) -> dict[str, Any]:
    """Return the changes for a retry by dotted field name. None removes an entry."""
    # A stored spec has no secret values to compare with, so each value that the user has entered is
    # a change.
    spec, secrets = split_secret_values(edited)
    old = _flatten_spec(parent)
    new = _flatten_spec(spec)
    removed = dict.fromkeys(old.keys() - new.keys())
    changed = {name: value for name, value in new.items() if value != old.get(name)}
    return removed | changed | {f"secrets.{name}": value for name, value in secrets.items()}


def _flatten_spec(spec: JobSpec) -> dict[str, Any]:
    """Return the spec's fields by dotted names, such as "resources.nodes"."""
    flat: dict[str, Any] = {}
    for name, value in dump_spec(spec).items():
        if isinstance(value, dict):
            for inner_name, inner_value in value.items():
                flat[f"{name}.{inner_name}"] = inner_value
        else:
            flat[name] = value
    for name in spec.resources.left_open:  # KeepStep chooses these
        flat[f"resources.{name}"] = None
    return flat
