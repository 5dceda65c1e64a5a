"""Creates jobs: new ones, and retries of ended ones."""

from __future__ import annotations

import hashlib
import json
import threading
from base64 import b32encode
from collections.abc import Callable, Mapping
from dataclasses import replace
from secrets import token_bytes
from typing import Any

from keepstep.reasons import EventReason, Reason
from orchestrator.adapters.db.repositories.queries import JobQueries
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.access.user_limits import UserLimits
from orchestrator.core.experiments.trials import study_name
from orchestrator.core.lifecycle.allowed_requests import JobVerb
from orchestrator.core.model.entities import Job, JobEvent
from orchestrator.core.model.projects import DEFAULT_PROJECT
from orchestrator.core.model.states import JobState
from orchestrator.core.spec.changes import with_changes
from orchestrator.core.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.core.submission.references import with_compared_specs
from orchestrator.core.submission.spec_defaults import list_unset_fields, reopen_resources
from orchestrator.errors import KeyReusedError, Locked, RefusedError, SourceDeletedError
from orchestrator.ports import WallClock
from orchestrator.principal import ScopedService
from orchestrator.services.accounts.ownership import OwnershipService
from orchestrator.services.event_log import log_events
from orchestrator.services.jobs.checkpoint_inventory import InventoryUpdater
from orchestrator.services.jobs.experiment_admission import initialize_job
from orchestrator.services.jobs.known_nodes import KnownNodes
from orchestrator.services.jobs.service import JobService, require_verb_allowed
from orchestrator.services.jobs.start_from import OriginResolver
from orchestrator.services.jobs.validation import SpecValidator
from orchestrator.services.secrets import JobSecrets, masking_warnings
from workers.contract.messages import Origin


class SubmissionService(ScopedService):
    """Saves valid jobs as PENDING. A repeated request returns the job that it created before.

    ``wake`` starts the next reconciler pass. ``choose_user``: see ``ProjectUsers.choose_user``.
    """

    def __init__(
        self,
        jobs: JobService,
        validator: SpecValidator,
        store: SqlStore,
        clock: WallClock,
        wake: threading.Event,
        *,
        secrets: JobSecrets,
        inventory: InventoryUpdater,
        user_limits: UserLimits | None = None,
        new_id: Callable[[], str] | None = None,
        choose_user: Callable[[Job], object] = lambda job: None,
    ) -> None:
        self._jobs = jobs
        self._validator = validator
        self._store = store
        self._clock = clock
        self._wake = wake
        self._secrets = secrets
        self._inventory = inventory
        self.user_limits = user_limits or UserLimits()
        self._new_id = new_id or new_job_id
        self._choose_user = choose_user
        self._ownership = OwnershipService(store.projects)
        self._known_nodes = KnownNodes(store, clock)

    @property
    def _queries(self) -> JobQueries:
        return self._store.queries(self.principal)

    @property
    def _origins(self) -> OriginResolver:
        return OriginResolver(self._queries, self._inventory)

    def submit(
        self, spec: JobSpec, idempotency_key: str | None, body_hash: str
    ) -> tuple[Job, bool]:
        """Create a job, or find the one that the same key created before.

        Return it and whether it is new. ``body_hash``: of the spec
        without secret values. Raises KeyReusedError, InvalidSpecError, RefusedError
        ``bundle_not_found``, ``storage_unusable``, ``secrets_locked``.
        """
        chosen = list_unset_fields(spec)
        spec = self._validator.admit(spec)
        origin = self._validator.starts_from(spec, planning=False)
        now = self._clock.now()
        # Last, because older clients upload the code when nothing else is wrong.
        self._validator.check_bundle(spec)
        spec, values = split_secret_values(spec)
        job = new_job(self._new_id(), spec, now, origin=origin, chosen=chosen)
        where = "" if origin is None else f"; starts {_describe_origin(origin)}"
        is_latest = spec.start_from is not None and spec.start_from.step is None
        if is_latest and origin and origin.job_id and (source := self._queries.job(origin.job_id)):
            where += self._origins.explain_skipped(source)
        caveat = self._validator.caveat(spec)
        event = JobEvent(
            job.id,
            now,
            str(Reason.SUBMITTED),
            f"submitted as {job.name!r}{where}" + (f". {caveat}" if caveat else ""),
        )
        return self._add(
            initialize_job(job, None),
            event,
            idempotency_key,
            body_hash,
            self._secrets.seal(values),
            values,
        )

    def retry(
        self,
        ref: str,
        step: int | None = None,
        idempotency_key: str | None = None,
        changes: Mapping[str, Any] | None = None,
    ) -> tuple[Job, bool]:
        """Create a job with the spec and secrets of an ended one, and ``changes`` ({dotted field
        name: value}).

        Return it and whether it is
        new: while a retry is active, the same request returns it. Starts from the checkpoint of
        ``step``, by default the newest intact one.

        Raises NotFoundError, ForbiddenError, KeyReusedError, InvalidSpecError, RefusedError
        ``job_not_final``, ``no_sound_checkpoint``, ``checkpoint_damaged``, ``parent_deleted``,
        ``secrets_locked``, ``retry_is_active``, and the errors of ``submit`` for changed fields.
        """
        parent = self._jobs.job(ref)
        require_verb_allowed(JobVerb.RETRY, parent)
        self._jobs.respect_suspension(
            parent, self._queries.suspending_operator(parent), JobVerb.RETRY
        )
        spec = reopen_resources(parent.spec, parent.chosen)
        spec, new = split_secret_values(with_changes(spec, changes)) if changes else (spec, {})
        chosen = list_unset_fields(spec)
        spec = spec.model_copy(update={"project": spec.project or parent.project})
        # They have ended, and may be deleted by now.
        if not parent.chain.awaits and spec.after == parent.spec.after:
            spec = spec.model_copy(update={"after": ()})
        spec = self._validator.admit(
            spec, new_storage=spec.checkpoint.storage != parent.spec.checkpoint.storage
        )
        origin = self._origins.find_retry_origin(parent, step)
        now = self._clock.now()
        if spec.bundle != parent.spec.bundle or spec.study:
            self._validator.check_bundle(spec)
        job = initialize_job(
            new_job(self._new_id(), spec, now, parent=parent.id, origin=origin, chosen=chosen),
            parent,
        )
        job = replace(job, protection=parent.protection.for_retry())
        where = "from zero" if origin is None else _describe_origin(origin)
        if origin is None and spec.restart.resume:
            where = "from the script's own checkpoint, if that job has left one"
        if job.set_state is not None and job.set_state.started:
            where = "the members that have no result, each from its checkpoint"
        if step is None:
            where += self._origins.explain_skipped(parent)
        changed = f"; changed: {', '.join(sorted(changes))[:300]}" if changes else ""
        event = JobEvent(
            job.id,
            now,
            str(Reason.SUBMITTED),
            f"submitted as a retry of job {parent.id}; starts {where}{changed}",
        )
        request = dump_spec(spec)
        # They change with the nodes.
        request["resources"] |= dict.fromkeys(reopen_resources(spec, chosen).resources.left_open)
        asked = hashlib.sha256(
            json.dumps(["retry", parent.id, step, request], sort_keys=True).encode()
        ).hexdigest()
        try:
            sealed = self._secrets.merge(parent, spec.secrets, new)
        except Locked as error:
            raise RefusedError(
                "secrets_locked",
                f"the secrets of job {parent.id} cannot be decrypted: {error}; submit a new job",
            ) from error
        return self._add(job, event, idempotency_key, asked, sealed, new)

    def retry_starts_from(self, parent: Job, step: int | None) -> Origin | None:
        """Return the checkpoint from which ``retry`` would start; None: from zero.

        Raises like ``retry``.
        """
        require_verb_allowed(JobVerb.RETRY, parent)
        return self._origins.find_retry_origin(parent, step)

    def _add(
        self,
        job: Job,
        event: JobEvent,
        key: str | None,
        asked: str,
        sealed: str | None,
        values: Mapping[str, str],
    ) -> tuple[Job, bool]:
        """Save a new job. ``asked``: hash of the request, without the ``values`` of its secrets."""
        warnings = self._validator.check_script(job.spec)
        by_path = self._validator.resolve_paths(job)
        job = replace(job, project=job.spec.project or DEFAULT_PROJECT, user=self.principal.user)
        # Keys have no spaces.
        key = key and (key if self.principal.token is None else f"{self.principal.user} {key}")
        for spec in with_compared_specs(job.spec):
            self._ownership.used_by(spec, job.project)
        if job.parent is not None:
            # Now, because the parent shows who wrote the code, and it may be deleted soon.
            self._choose_user(job)
        unfit = self._known_nodes.never_fit(job.spec.resources)
        limits = None if self.principal.is_admin else self.user_limits
        try:
            saved, created = self._store.add_job(job, event, key, asked, sealed, by_path, limits)
            # The user may have left it since the key's first use.
            self.principal.require(saved.project)
            same = created or self._secrets.same(saved.id, sealed)
        except Locked as error:
            text = (
                "an earlier request created this job, but its secrets cannot be compared with "
                f"yours: {error}"
            )
            raise RefusedError("secrets_locked", text) from error
        except SourceDeletedError as error:
            raise RefusedError("parent_deleted", f"{error}; submit a new job") from error
        if not same and key is not None:
            raise KeyReusedError(
                f"Idempotency-Key: {key!r} was already used with different secrets; "
                "use a new key for a new job"
            )
        if not same:
            raise RefusedError(
                "retry_is_active",
                f"this retry already exists as job {saved.id}, but with different secrets; "
                "cancel that job first",
            )
        for warning in warnings if created else ():
            self._jobs.note(
                saved, JobEvent(saved.id, event.at, str(EventReason.SCRIPT_NOT_FOUND), warning)
            )
        for warning in masking_warnings(values) if created else ():
            self._jobs.note(
                saved, JobEvent(saved.id, event.at, str(EventReason.SECRET_NOT_MASKED), warning)
            )
            saved = self._jobs.job(saved.id)
        self.principal.audit(
            target=saved.id,
            project=saved.project,
            detail=event.message if created else "it exists already",
        )
        if created:
            log_events(event)
        self._wake.set()
        # The next pass saves this reason, but the submitter may not look again.
        if created and unfit is not None:
            saved = replace(saved, reason=str(unfit.reason), message=unfit.message)
        return saved, created


def _describe_origin(origin: Origin) -> str:
    return f"from the checkpoint of step {origin.step} of {origin.source}"


def new_job(job_id: str, spec: JobSpec, now: float, **facts: Any) -> Job:
    """Return a PENDING job that is not saved yet. ``facts``: its other fields."""
    name = study_name(spec, spec.study) if spec.study else spec.name
    return Job(
        job_id,
        name,
        spec,
        JobState.PENDING,
        str(Reason.SUBMITTED),
        "waiting for the scheduler",
        now,
        **facts,
    )


def new_job_id() -> str:
    """Return ``job-`` and 12 random base32 characters (60 bits)."""
    return "job-" + b32encode(token_bytes(8)).decode().lower()[:12]
