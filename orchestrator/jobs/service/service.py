"""Finds jobs, and saves what users want of them. The reconciler does the work.

Every operation here and in the services beside this one is idempotent, and every refusal has a
stable ``code``. All can also raise the store's Unavailable and UnreadableRecordError. Plain reads
are in ``JobQueries``.

``ref`` is a job's id or name. An "intent" is a function that returns the changed job and the text
of its event.
"""

import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from keepstep.common.formatting import format_money
from keepstep.protocol.reasons import EventReason
from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import SERVER, ScopedService
from orchestrator.clock import WallClock
from orchestrator.costs.model import CostLimit
from orchestrator.costs.service import CostService
from orchestrator.errors import (
    ForbiddenError,
    Locked,
    NotFoundError,
    RefusedError,
    VersionConflictError,
)
from orchestrator.event_log import log_events
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import (
    AWAITING_RESUME,
    COST_LIMITS,
    FORCED_CANCEL,
    Stop,
    StopCause,
)
from orchestrator.jobs.rules.lifecycle.allowed_requests import (
    REFUSALS,
    JobVerb,
    VerbEffect,
    find_verb_effect,
)
from orchestrator.jobs.rules.lifecycle.stopping import (
    describe_stop,
    find_cost_stop,
    job_grace_s,
    measure_run_s,
)
from orchestrator.jobs.service.secrets import JobSecrets, masking_warnings
from orchestrator.jobs.spec.changes import LIVE_FIELDS, with_live_changes
from orchestrator.jobs.spec.job_spec import JOB_ID
from orchestrator.jobs.spec.sections import HOUR
from orchestrator.jobs.store.queries import JobQueries
from orchestrator.jobs.store.sql_store import SqlStore
from workers.contract.messages import Incident

JobIntent = Callable[[Job], tuple[Job, str]]  # returns the changed job and the text of its event
_TRIES = 20  # if the reconciler changes the same job at the same time


class JobService(ScopedService):
    """Finds, cancels, suspends, resumes and changes the jobs that the principal may reach.

    ``wake`` starts the next reconciler pass.
    """

    def __init__(
        self,
        store: SqlStore,
        clock: WallClock,
        wake: threading.Event,
        secrets: JobSecrets,
        costs: CostService,
    ) -> None:
        self._store = store
        self._clock = clock
        self._wake = wake
        self._secrets = secrets
        self._costs = costs

    @property
    def queries(self) -> JobQueries:
        """Reads only what the principal may see."""
        return self._store.queries(self.principal)

    def job(self, ref: str) -> Job:
        """Return the job with this id, else the newest job with this name; active jobs win.

        Raises NotFoundError ``job_not_found``, RefusedError ``ambiguous_name`` if several projects
        have the name.
        """
        job = self.queries.job(ref)
        if job is None:
            raise NotFoundError(
                "job_not_found", f"no job has the id or name {ref!r}; `keepstep ls` lists them"
            )
        return job

    def cancel(self, ref: str, grace_s: float | None = None, force: bool = False) -> Job:
        """Cancel a job.

        ``grace_s``: the seconds between SIGTERM and SIGKILL; with None, the job's spec decides.
        ``force``: kill its ranks at once, and skip the final checkpoint. If the job is already
        being cancelled, another call can only shorten the grace period or add ``force``.

        Raises NotFoundError, RefusedError ``job_is_final`` (SUCCEEDED, FAILED) or
        ``ambiguous_name``.
        """
        who = self.principal.who

        def mark_cancelled(job: Job) -> tuple[Job, str]:
            if job.state.final:
                return job, ""
            if force:
                text = f"{who} cancelled the job without a final checkpoint"
                return replace(job, stop=FORCED_CANCEL), text
            if job.stop is None or job.stop.cause is not StopCause.CANCEL:
                return job.with_stop(Stop(StopCause.CANCEL, grace_s)), f"{who} cancelled the job"
            current_grace_s = job_grace_s(job, self.queries.attempt(job.id, job.attempt))
            if grace_s is None or grace_s >= current_grace_s:
                return job, ""
            shortened = replace(job, stop=replace(job.stop, grace_s=grace_s))
            return shortened, f"{who} shortened the grace period to {grace_s:g} s"

        return self._save_intent(ref, JobVerb.CANCEL, mark_cancelled)

    def cancel_labeled(
        self, labels: dict[str, str], project: str, grace_s: float | None, force: bool
    ) -> list[str]:
        """Cancel all active jobs with these labels, and return their ids.

        That is one transaction, so no waiting job starts in the place of a cancelled one. Raises
        like ``find_labeled_project``.
        """
        project = self.find_labeled_project(labels, project)
        text = f"{self.principal.who} cancelled all jobs with {format_labels(labels)}"
        event = JobEvent("", self._clock.now(), str(EventReason.REQUESTED), text)
        stop = FORCED_CANCEL if force else Stop(StopCause.CANCEL, grace_s)
        job_ids = self._store.cancel_labeled(labels, project, stop, event)
        self.principal.audit(detail=f"cancelled {len(job_ids)} jobs")
        log_events(*(replace(event, job_id=job_id) for job_id in job_ids))
        self._wake.set()
        return job_ids

    def find_labeled_project(self, labels: dict[str, str], project: str) -> str:
        """Return the one project that has jobs with these labels, and authorize the request there.

        ``project``: the only one to look in; empty for all. Raises NotFoundError ``job_not_found``,
        RefusedError ``ambiguous_name``, ForbiddenError.
        """
        shown = format_labels(labels)
        projects = self.queries.list_projects_with(labels, project)
        if not projects:
            raise NotFoundError("job_not_found", f"no job has {shown}; `keepstep ls` lists them")
        if len(projects) > 1:
            raise RefusedError(
                "ambiguous_name",
                f"several projects have jobs with {shown}: {', '.join(projects[:20])}; "
                "choose one with `--project`",
            )
        self.principal.audit(target=shown, project=projects[0])
        self.principal.require(projects[0])
        return projects[0]

    def suspend(self, ref: str) -> Job:
        """Save a job's state and free its nodes until ``resume``.

        If an operator suspends another user's job, only operators resume it. Raises NotFoundError,
        RefusedError ``job_is_final``, ``job_is_cancelling``, ``ambiguous_name``.
        """

        def mark_suspended(job: Job) -> tuple[Job, str]:
            if self.principal.may(Permission.OPERATE) and self.principal.user != job.user:
                job = replace(job, suspended_by=self.principal.user)
            job = job.with_stop(Stop(StopCause.SUSPEND))
            return job, f"{self.principal.who} suspended the job"

        return self._save_intent(ref, JobVerb.SUSPEND, mark_suspended)

    def resume(self, ref: str) -> Job:
        """Put a job back into the queue that is suspended, or pauses after a lost attempt.

        A job that is still being suspended resumes when that is done. Raises like ``suspend``,
        ForbiddenError, and RefusedError ``job_is_held``.
        """

        def mark_resumed(job: Job) -> tuple[Job, str]:
            self.respect_suspension(job, JobVerb.RESUME)
            if job.stop_cause in COST_LIMITS:
                self._refuse_at_cost_limit(job)
            if job.stop_cause in AWAITING_RESUME:
                job = replace(job, stop=None)
            # A job that keeps losing attempts pauses until ``retry_at``. End that pause too.
            job = replace(job, scheduling=replace(job.scheduling, retry_at=None))
            job = replace(job, suspended_by=None)
            return job, f"{self.principal.who} resumed the job"

        return self._save_intent(ref, JobVerb.RESUME, mark_resumed)

    def respect_suspension(self, job: Job, verb: JobVerb) -> None:
        """Raise ForbiddenError if an operator suspended the job, and the principal is not one."""
        if job.suspended_by is not None and not self.principal.may(Permission.OPERATE):
            raise ForbiddenError(
                f"a suspension by {job.suspended_by} applies to job {job.id}; "
                f"ask an operator or an admin to {verb} it"
            )

    def _refuse_at_cost_limit(self, job: Job) -> None:
        stop = find_cost_stop(job, self._store.projects.all(), self._clock.now())
        if stop is not None:
            text = f"job {job.id} cannot resume: {describe_stop(job, stop)}"
            raise RefusedError("job_is_held", text)

    def change(self, ref: str, changes: Mapping[str, Any]) -> Job:
        """Change the LIVE_FIELDS or secrets of a job, by dotted name, in one transaction.

        A job that pauses then tries at once, and one that its old ``max_cost`` has stopped resumes.
        Raises like ``suspend``, InvalidSpecError, ForbiddenError, RefusedError ``secrets_locked``,
        ``limit_already_spent``, ``job_is_final``.
        """
        target = self.find_unambiguous(ref)
        _, new_secrets = with_live_changes(target.spec, changes)
        if new_secrets and self.principal.user != target.user and not self.principal.is_admin:
            raise ForbiddenError(
                f"only user {target.user} or an admin may change the secrets of job {target.id}"
            )
        # All changes outside LIVE_FIELDS are secrets, whose values the event must not show.
        descriptions = (
            f"{name} to {json.dumps(value) if name in LIVE_FIELDS else 'a new value'}"
            for name, value in changes.items()
        )
        text = f"{self.principal.who} set {', '.join(descriptions)}"

        def apply_changes(job: Job) -> tuple[Job, str]:
            # End a pause after lost attempts. The new revision sends the change to a running job.
            scheduling = replace(
                job.scheduling, retry_at=None, revision=job.scheduling.revision + 1
            )
            # The stored spec holds no secret values. ``_save_intent`` encrypts and saves those.
            fields = {name: value for name, value in changes.items() if name in LIVE_FIELDS}
            spec, _ = with_live_changes(job.spec, fields)
            if "max_cost" in fields:
                job = replace(job, cost_limit=self._build_cost_limit(job, spec.max_cost))
            if "timeouts.run_hours" in fields:
                self._check_time_limit(job, spec.timeouts.run_s)
            return replace(job, spec=spec, scheduling=scheduling), text

        try:
            return self._save_intent(target.id, JobVerb.SUSPEND, apply_changes, new_secrets)
        except Locked as error:
            raise RefusedError(
                "secrets_locked",
                f"the other secrets of job {target.id} cannot be decrypted: {error}; "
                "set all of them",
            ) from error

    def _check_time_limit(self, job: Job, run_s: float | None) -> None:
        """Refuse a new time limit that comes too late, or that would end the job at once."""
        if job.stop is not None and job.stop.cause is StopCause.RUN_TIMEOUT:
            text = f"job {job.id} is already ending, because it {describe_stop(job, job.stop)}"
            raise RefusedError("job_is_final", text)
        used_s = measure_run_s(job, self._clock.now())
        if run_s is not None and run_s <= used_s:
            text = f"is the total, and job {job.id} has used {used_s / HOUR:g} hours; give more"
            raise RefusedError("limit_already_spent", text, "timeouts.run_hours")

    def _build_cost_limit(self, job: Job, amount: float | None) -> CostLimit | None:
        if amount is None:
            return None
        self._costs.require_prices()
        old = job.cost_limit
        if old is not None and old.reached:
            costs = self._costs.acting_for(SERVER)  # a limit counts all costs, whoever asks
            spent = costs.sum_by_job([job.id])[job.id].cost() or 0.0
            if amount <= max(spent, old.amount):
                text = (
                    f"job {job.id} has reached its limit of {old.amount:g}, "
                    f"and has cost {format_money(spent, self._costs.currency)}; give more than both"
                )
                raise RefusedError("limit_already_spent", text, "max_cost")
        return CostLimit(amount)

    def _save_intent(
        self,
        ref: str,
        verb: JobVerb,
        intent: JobIntent,
        secrets: Mapping[str, str] | None = None,
    ) -> Job:
        """Apply ``intent`` to a job, save it with an event, and wake the reconciler.

        Start over if the job changes at the same time. ``verb`` decides which states allow the
        change. ``secrets``: new values for some of the job's secrets.
        """
        for _ in range(_TRIES):
            job = self.find_unambiguous(ref)
            require_verb_allowed(verb, job)
            changed, text = intent(job)
            if changed == job:
                return job
            event = JobEvent(
                job.id,
                self._clock.now(),
                str(EventReason.REQUESTED),
                text,
                attempt=job.attempt or None,
            )
            warnings = [
                replace(event, reason=str(EventReason.MISCONFIGURED), message=warning)
                for warning in masking_warnings(secrets or {})
            ]
            sealed = self._secrets.merge(job, job.spec.secrets, secrets) if secrets else None
            try:
                saved = self._store.save_intent(
                    changed, event, *warnings, with_spec=changed.spec != job.spec, sealed=sealed
                )
            except VersionConflictError:
                continue
            self.principal.audit(detail=text)
            log_events(event, *warnings)
            self._wake.set()
            return saved
        raise VersionConflictError(f"job {ref} kept changing")

    def incident(self, job_id: str, attempt: int, generation: int, number: int = 0) -> Incident:
        """Return the incident with this key. Raises NotFoundError ``incident_not_found``."""
        found = self.queries.incident(job_id, attempt, generation, number)
        if found is None:
            text = f"job {job_id} has no such incident; `keepstep incidents` lists them"
            raise NotFoundError("incident_not_found", text)
        return found

    def add_event(self, job: Job, event: JobEvent) -> None:
        """Add an event to a job. Raises NotFoundError ``job_not_found`` if it is deleted."""
        if not self._store.add_event(job, event):
            raise NotFoundError("job_not_found", f"job {job.id} has been deleted")
        self.principal.audit(detail=event.message)
        log_events(event)

    def find_unambiguous(self, ref: str) -> Job:
        """Return the job that an operation refers to.

        Raises RefusedError ``ambiguous_name`` if several active jobs share the name.
        """
        active = [] if JOB_ID.fullmatch(ref) else self.queries.list_active_ids(ref)
        if len(active) > 1:
            raise RefusedError(
                "ambiguous_name",
                f"several active jobs have the name {ref!r}: {', '.join(active)}; "
                "use an id instead",
            )
        return self.job(ref)


def format_labels(labels: Mapping[str, str]) -> str:
    return " and ".join(f"{name}={value}" for name, value in labels.items())


def require_verb_allowed(verb: JobVerb, job: Job) -> None:
    """Raise RefusedError if the job's state does not allow ``verb``."""
    effect_or_refusal = find_verb_effect(verb, job)
    if not isinstance(effect_or_refusal, VerbEffect):
        raise RefusedError(
            effect_or_refusal,
            f"job {job.id} is {job.state}, so {verb} is refused: {REFUSALS[effect_or_refusal]}",
        )
