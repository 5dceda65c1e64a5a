"""Checks what is special about a new sweep, study or chain, and makes its record."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace

from pydantic import ValidationError

from orchestrator.adapters.db.repositories.queries import JobQueries
from orchestrator.core.experiments.studies.compare import require_length
from orchestrator.core.experiments.studies.rule import plan_study_trials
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
from orchestrator.services.jobs.known_nodes import KnownNodes

NOT_IN_OTHERS = ("sweep", "study", "trial", "after", "start_from")
CODE = ("command", "env", "bundle", "inputs", "runtime")
# Of the specs of a sweep's active members, which the control loop holds in memory.
MAX_MEMBERS_BYTES = 16 * 1024**2


def with_parents(spec: JobSpec, queries: JobQueries) -> JobSpec:
    """Return the spec with ids in ``after``.

    Only existing jobs have ids, which rules out cycles. Raises InvalidSpecError.
    """
    after = []
    for number, each in enumerate(spec.after):
        parent = queries.job(each.job, spec.project)
        if parent is None:
            raise InvalidSpecError(
                FieldError(f"after.{number}.job", explain_unknown_job(each.job, spec.project))
            )
        if (
            not parent.state.final
            and spec.start_from
            and spec.start_from.job in (each.job, parent.id, parent.name)
        ):
            text = (
                f"is chosen at submit, but {parent.id} has not ended. "
                "Let it store an output, and name that in `inputs`"
            )
            raise InvalidSpecError(FieldError("start_from", text))
        after.append(each.model_copy(update={"job": parent.id}))
    return spec.model_copy(update={"after": tuple(after)})


def with_members_checked(
    spec: JobSpec, admitted: Callable[[JobSpec], JobSpec], nodes: KnownNodes
) -> JobSpec:
    """Refuse a set whose members would be refused, or whose trials no node can run.

    Raises InvalidSpecError.
    """
    if spec.sweep:
        _check_members(split_secret_values(spec)[0], spec.sweep)
    study = spec.study
    if study is None:
        return spec
    others = tuple(
        dump_spec(_admit_compared_spec(other, spec, f"study.others.{number}.", admitted))
        for number, other in enumerate(study.others)
    )
    study = study.model_copy(update={"others": others})
    spec = spec.model_copy(update={"study": study})
    if study.kind == "compare":
        require_length(spec, study)
    for trial in (
        {
            each.resources.nodes: each
            for each in plan_study_trials(split_secret_values(spec)[0]).values()
        }.values()
        if not others
        else ()
    ):
        admitted(trial.model_copy(update={"after": spec.after}))
        if study.nodes and (unfit := nodes.never_fit(trial.resources)) is not None:
            raise InvalidSpecError(
                FieldError("study.nodes", f"a trial {unfit.message}; leave that size out")
            )
    return spec


def _check_members(spec: JobSpec, sweep: Sweep) -> None:
    _, longest = find_extreme_values(sweep, lambda value: len(value.encode()))
    size = expanded_bytes(spec.command, longest)
    if size > MAX_TEXT_BYTES:
        text = (
            f"has {size} bytes with the sweep's longest values; "
            f"at most {MAX_TEXT_BYTES} are possible, put long text into a file"
        )
        raise InvalidSpecError(FieldError("command", text))
    for own in (*find_extreme_values(sweep), longest):
        member = _validate_spec(dump_spec(with_values(spec, spec.name, own)) | {"secrets": {}}, "")
        member_bytes = len(member.model_dump_json().encode())
        most = MAX_MEMBERS_BYTES // member_bytes
        if sweep.parallel > most:
            text = (
                f"can be at most {most}, because the spec of a member has {member_bytes} bytes; "
                "lower it, or put long text into a file"
            )
            raise InvalidSpecError(FieldError("sweep.max_parallel", text))


def _admit_compared_spec(
    given: Mapping[str, object], study: JobSpec, prefix: str, admitted: Callable[[JobSpec], JobSpec]
) -> JobSpec:
    other = _validate_spec({**given, "project": study.project}, prefix)
    used = [
        name
        for name in NOT_IN_OTHERS
        if getattr(other, name) or (name == "start_from" and study.start_from)
    ]
    if used:
        raise InvalidSpecError(
            FieldError(prefix + used[0], "does not work in a comparison; remove it from the jobs")
        )
    both = sorted(other.env.keys() & study.secrets.keys())
    if both:
        raise InvalidSpecError(
            FieldError(
                f"{prefix}env",
                f"{', '.join(both)[:200]}: also in secrets; remove it from one of the two",
            )
        )
    try:
        return admitted(other)
    except InvalidSpecError as error:
        raise InvalidSpecError(
            *(replace(problem, field=prefix + problem.field) for problem in error.problems)
        ) from error


def _validate_spec(spec: dict[str, object], prefix: str) -> JobSpec:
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
    state = None
    if spec.sweep or spec.study:
        state = ExperimentState(spec.sweep.size if spec.sweep else len(plan_study_trials(spec)))
    if original and original.set_state and _same_members(spec, original):
        state = replace(original.set_state, counts={}, ending=None)
    if state and spec.sweep:
        state = replace(state, parallel=spec.sweep.parallel)
    # In a study, it is that of the full run.
    limit = None if spec.max_cost is None or spec.study else CostLimit(spec.max_cost)
    if (
        original
        and not (original.spec.study or spec.study)
        and spec.max_cost == original.spec.max_cost
    ):  # someone may have changed the limit since
        limit = original.cost_limit and CostLimit(original.cost_limit.amount)
    return replace(
        job,
        chain=JobDependencies(tuple(dict.fromkeys(each.job for each in spec.after))),
        cost_limit=limit,
        set_state=state,
    )


def _same_members(spec: JobSpec, original: Job) -> bool:
    """Return whether the results so far still count.

    Scores of other code do not, but a repaired array goes on.
    """
    # A retry names the best member of a sweep whose output it reads.
    old = original.spec
    winners = original.chain.winners
    inputs = {
        name: source
        if isinstance(source, str)
        else source.model_copy(update={"job": winners.get(source.job, source.job)})
        for name, source in old.inputs.items()
    }
    old = old.model_copy(update={"inputs": inputs})
    if (
        spec.sweep is None
        or old.sweep is None
        or (spec.checkpoint.storage, spec.project) != (old.checkpoint.storage, original.project)
    ):
        return False
    if any(getattr(spec, name) != getattr(old, name) for name in CODE) and (
        spec.sweep.metric or original.state is JobState.SUCCEEDED
    ):
        return False
    return spec.success.steps == old.success.steps and spec.sweep == old.sweep.model_copy(
        update={"max_parallel": spec.sweep.max_parallel}
    )
