"""Checks what is special about a new sweep, study or chain, and makes its record.

A "set" is a sweep or a study. Its members are jobs, and those of a study are its trials. A
comparison is a study that runs the specs in ``study.others`` beside its own. A chain is jobs that
wait for each other with ``after``.
"""

from __future__ import annotations

import json
from dataclasses import replace

from pydantic import ValidationError

from orchestrator.adapters.db.repositories.queries import JobQueries
from orchestrator.core.model.cost_limits import CostLimit
from orchestrator.core.model.entities import Job, JobDependencies
from orchestrator.core.model.experiment_state import ExperimentState
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.errors import FieldError, InvalidSpecError, list_field_errors
from orchestrator.core.spec.experiments import Sweep
from orchestrator.core.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.core.spec.sweep_values import expanded_bytes, find_extreme_values, with_values
from orchestrator.core.spec.value_types import MAX_TEXT_BYTES, SUBMITTED
from orchestrator.core.submission.references import explain_unknown_job

CODE_FIELDS = ("command", "env", "bundle", "inputs", "runtime")
# Of the specs of a sweep's active members, which the control loop holds in memory.
MAX_MEMBERS_BYTES = 16 * 1024**2


def resolve_awaited_jobs(spec: JobSpec, queries: JobQueries) -> JobSpec:
    """Return the spec with the jobs in ``after`` named by their ids.

    Only existing jobs have ids, which rules out cycles. Raises InvalidSpecError.
    """
    after = []
    for number, dependency in enumerate(spec.after):
        parent = queries.job(dependency.job, spec.project)
        if parent is None:
            raise InvalidSpecError(
                FieldError(f"after.{number}.job", explain_unknown_job(dependency.job, spec.project))
            )
        # The checkpoint for ``start_from`` is chosen now, so it cannot come from a job that we must
        # still wait for.
        if (
            not parent.state.final
            and spec.start_from
            and spec.start_from.job in (dependency.job, parent.id, parent.name)
        ):
            text = (
                f"is chosen at submit, but {parent.id} has not ended. "
                "Let it store an output, and name that in `inputs`"
            )
            raise InvalidSpecError(FieldError("start_from", text))
        after.append(dependency.model_copy(update={"job": parent.id}))
    return spec.model_copy(update={"after": tuple(after)})


def admit_members(spec: JobSpec) -> None:
    """Raise InvalidSpecError for a sweep whose members would be refused."""
    if spec.sweep:
        without_secrets, _ = split_secret_values(spec)
        _check_members(without_secrets, spec.sweep)


def _check_members(spec: JobSpec, sweep: Sweep) -> None:
    """Raise InvalidSpecError if a sweep's extreme values make an invalid or too large member.

    A sweep may have too many members to check each. So we build only those with the shortest and
    the longest values, which could make the command empty or too long.
    """
    _, longest_values = find_extreme_values(sweep, lambda value: len(value.encode()))
    command_bytes = expanded_bytes(spec.command, longest_values)
    if command_bytes > MAX_TEXT_BYTES:
        text = (
            f"has {command_bytes} bytes with the sweep's longest values; "
            f"at most {MAX_TEXT_BYTES} are possible, put long text into a file"
        )
        raise InvalidSpecError(FieldError("command", text))
    for values in (*find_extreme_values(sweep), longest_values):
        # Leave the secrets out. Their values were removed, and validation refuses a secret without
        # one.
        member = _validate_spec(
            dump_spec(with_values(spec, spec.name, values)) | {"secrets": {}}, ""
        )
        # The control loop holds the specs of all active members in memory.
        member_bytes = len(member.model_dump_json().encode())
        max_parallel = MAX_MEMBERS_BYTES // member_bytes
        if sweep.parallel > max_parallel:
            text = (
                f"can be at most {max_parallel}, because the spec of a member has {member_bytes} "
                "bytes; lower it, or put long text into a file"
            )
            raise InvalidSpecError(FieldError("sweep.max_parallel", text))


def _validate_spec(spec: dict[str, object], prefix: str) -> JobSpec:
    """Parse a spec like a submitted one. ``prefix`` goes before the names of fields in errors."""
    try:
        return JobSpec.model_validate_json(json.dumps(spec), context=SUBMITTED)
    except ValidationError as error:
        raise InvalidSpecError(
            *(
                replace(problem, field=prefix + problem.field)
                for problem in list_field_errors(error)
            )
        ) from error


def initialize_job(job: Job, original: Job | None) -> Job:
    """Return a new job with its chain, its cost limit and its state as a set.

    ``original``: the job that it retries.
    """
    spec = job.spec
    state = None  # it stays None for a single job
    if spec.sweep:
        state = ExperimentState(spec.sweep.size)
    # The retry of a sweep goes on where the original has stopped.
    if original and original.set_state and _can_keep_results(spec, original):
        state = replace(original.set_state, counts={}, ending=None)
    if state and spec.sweep:
        state = replace(state, parallel=spec.sweep.parallel)
    limit = None if spec.max_cost is None else CostLimit(spec.max_cost)
    if original and spec.max_cost == original.spec.max_cost:
        # The retry asks for no new limit. Take the current one, which someone may have changed.
        limit = original.cost_limit and CostLimit(original.cost_limit.amount)
    awaited_ids = tuple(dict.fromkeys(dependency.job for dependency in spec.after))
    return replace(job, chain=JobDependencies(awaited_ids), cost_limit=limit, set_state=state)


def _can_keep_results(spec: JobSpec, original: Job) -> bool:
    """Return whether the retry of a sweep, with ``spec``, keeps the results of the ``original``.

    It must be the same sweep, with the same project, storage and length. New code discards the
    results, because scores of different code cannot be compared. The exception is an unfinished
    sweep without a metric, which goes on with the repaired code.
    """
    old = _with_winners_as_inputs(original)
    if spec.sweep is None or old.sweep is None:
        return False
    if spec.checkpoint.storage != old.checkpoint.storage or spec.project != original.project:
        return False
    has_new_code = any(getattr(spec, name) != getattr(old, name) for name in CODE_FIELDS)
    if has_new_code and (spec.sweep.metric or original.state is JobState.SUCCEEDED):
        return False
    # Of the sweep's settings, only ``max_parallel`` may differ.
    old_sweep = old.sweep.model_copy(update={"max_parallel": spec.sweep.max_parallel})
    return spec.success.steps == old.success.steps and spec.sweep == old_sweep


def _with_winners_as_inputs(job: Job) -> JobSpec:
    """Return a job's spec as its retry has it: an input from a sweep names the best member."""
    inputs = dict(job.spec.inputs)
    for name, source in job.spec.inputs.items():
        if not isinstance(source, str):
            source_id = job.chain.winners.get(source.job, source.job)
            inputs[name] = source.model_copy(update={"job": source_id})
    return job.spec.model_copy(update={"inputs": inputs})
