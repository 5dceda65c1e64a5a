"""Creates jobs: new ones, and retries of ended ones.

A retry's "parent" is the job that it retries. A job's "origin" is the checkpoint that it starts
from. ``chosen`` names the fields that the user left out and the server filled in. "Sealed" secrets
are encrypted.
"""

import hashlib
import json
import threading
from base64 import b32encode
from collections.abc import Callable, Mapping
from dataclasses import replace
from secrets import token_bytes
from typing import Any

from keepstep.protocol.reasons import EventReason, Reason
from orchestrator.accounts.model import DEFAULT_PROJECT
from orchestrator.accounts.principal import ScopedService
from orchestrator.accounts.rules import UserLimits
from orchestrator.accounts.service.ownership import OwnershipService
from orchestrator.clock import WallClock
from orchestrator.costs.model import CostLimit
from orchestrator.errors import KeyReusedError, Locked, RefusedError, SourceDeletedError
from orchestrator.event_log import log_events
from orchestrator.jobs.model.entities import Job, JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.allowed_requests import JobVerb
from orchestrator.jobs.rules.submission import list_unset_fields, reopen_resources
from orchestrator.jobs.service.secrets import JobSecrets, masking_warnings
from orchestrator.jobs.service.service import JobService, require_verb_allowed
from orchestrator.jobs.service.validation import KnownNodes, SpecValidator
from orchestrator.jobs.spec.changes import with_changes
from orchestrator.jobs.spec.job_spec import JobSpec, dump_spec, split_secret_values
from orchestrator.jobs.store.sql_store import SqlStore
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
        self.user_limits = user_limits or UserLimits()
        self._new_id = new_id or new_job_id
        self._choose_user = choose_user
        self._ownership = OwnershipService(store.projects)
        self._known_nodes = KnownNodes(store, clock)

    def submit(
        self, spec: JobSpec, idempotency_key: str | None, body_hash: str
    ) -> tuple[Job, bool]:
        """Create a job, or find the one that the same key created before.

        Return it and whether it is new. ``body_hash`` is the hash of the spec without secret
        values. Raises KeyReusedError, InvalidSpecError, RefusedError ``bundle_not_found``,
        ``storage_unusable``, ``secrets_locked``, ``checkpoint_in_use``.
        """
        earlier = self.find_submitted(spec, idempotency_key, body_hash)
        if earlier is not None:
            return earlier, False
        # List these first, because ``admit`` fills them in.
        chosen = list_unset_fields(spec)
        spec = self._validator.admit(spec)
        # Unlike a plan, a submission fails if the checkpoint is in code that is not uploaded yet.
        origin = self._validator.starts_from(spec, planning=False)
        now = self._clock.now()
        # Check this last, so that a client need upload the code only if nothing else is wrong.
        self._validator.check_bundle(spec)
        # The stored spec keeps only the names of its secrets.
        spec, secret_values = split_secret_values(spec)
        git = self._validator.read_commit(spec)
        job = new_job(self._new_id(), spec, now, origin=origin, chosen=chosen, git=git)
        event = JobEvent(job.id, now, str(Reason.QUEUED), self._describe_submission(job))
        sealed = self._secrets.seal(secret_values)
        return self._save_new_job(job, event, idempotency_key, body_hash, sealed, secret_values)

    def find_submitted(self, spec: JobSpec, key: str | None, body_hash: str) -> Job | None:
        """Return the job that an earlier ``submit`` with these arguments has created.

        Call this before any validation, which may refuse that job by now.
        """
        _, secret_values = split_secret_values(spec)
        return self._find_by_key(key, body_hash, self._secrets.seal(secret_values))

    def _find_by_key(self, key: str | None, request_hash: str, sealed: str | None) -> Job | None:
        key = self._scope_key(key)
        job = self._store.job_of_key(key, request_hash) if key else None
        if job is not None:
            self._accept_repeat(job, key, sealed)
        return job

    def _scope_key(self, key: str | None) -> str | None:
        # Each user has their own keys. Keys have no spaces, so no one can forge this prefix.
        return f"{self.principal.user} {key}" if key and self.principal.token else key

    def _describe_submission(self, job: Job) -> str:
        """Return the message of a new job's first event: its name, its start and any caveat."""
        message = f"submitted as {job.name!r}"
        origin = job.origin
        if origin is not None:
            message += f"; starts {_describe_origin(origin)}"
            # If the user named no step, say whether we have skipped a newer checkpoint that NaN
            # ruined.
            wants_latest = job.spec.start_from is not None and job.spec.start_from.step is None
            source = (
                self._jobs.queries.job(origin.job_id) if wants_latest and origin.job_id else None
            )
            if source:
                message += self._validator.origins.explain_skipped(source)
        caveat = job.spec.caveat
        return f"{message}. {caveat}" if caveat else message

    def retry(
        self,
        ref: str,
        step: int | None = None,
        idempotency_key: str | None = None,
        changes: Mapping[str, Any] | None = None,
    ) -> tuple[Job, bool]:
        """Create a job with the spec and secrets of an ended one. Return it and whether it is new.

        While a retry is active, the same request returns it. The job starts from the checkpoint of
        ``step``, by default the newest intact one. ``changes``: new values by dotted field name.

        Raises NotFoundError, ForbiddenError, KeyReusedError, InvalidSpecError, RefusedError
        ``job_not_final``, ``no_sound_checkpoint``, ``checkpoint_damaged``, ``parent_deleted``,
        ``secrets_locked``, ``retry_is_active``, and the errors of ``submit`` for changed fields.
        """
        parent = self._jobs.job(ref)
        require_verb_allowed(JobVerb.RETRY, parent)
        # A retry must not get around an operator's suspension.
        self._jobs.respect_suspension(parent, JobVerb.RETRY)
        # Leave open again what the server chose for the parent, because the nodes may have changed.
        spec = reopen_resources(parent.spec, parent.chosen)
        new_secrets: Mapping[str, str] = {}
        if changes:
            spec, new_secrets = split_secret_values(with_changes(spec, changes))
        try:
            sealed = self._secrets.merge(parent, spec.secrets, new_secrets)
        except Locked as error:
            raise RefusedError(
                "secrets_locked",
                f"the secrets of job {parent.id} cannot be decrypted: {error}; submit a new job",
            ) from error
        request_hash = _hash_retry_request(parent, spec, step)
        earlier = self._find_by_key(idempotency_key, request_hash, sealed)
        if earlier is not None:
            return earlier, False
        chosen = list_unset_fields(spec)
        spec = self._admit_retry(spec, parent)
        origin = self._validator.origins.find_retry_origin(parent, step)
        now = self._clock.now()
        # The parent keeps its own code from being deleted, so check only new code.
        git = parent.git
        if spec.bundle != parent.spec.bundle:
            self._validator.check_bundle(spec)
            git = self._validator.read_commit(spec)

        job = new_job(self._new_id(), spec, now, parent=parent.id, origin=origin, chosen=chosen)
        job = replace(job, first_job_id=parent.pass_on_seed(spec, origin), git=git)
        if spec.max_cost == parent.spec.max_cost:
            # The retry asks for no new limit. Take the current one, which someone may have changed.
            job = replace(job, cost_limit=parent.cost_limit and CostLimit(parent.cost_limit.amount))
        # Keep what the parent has learned about the arguments that its script needs to resume.
        job = replace(job, protection=parent.protection.for_retry(spec.in_place is not None))
        message = f"submitted as a retry of job {parent.id}; starts {_describe_retry_start(job)}"
        if step is None:
            message += self._validator.origins.explain_skipped(parent)
        if changes:
            message += f"; changed: {', '.join(sorted(changes))[:300]}"
        event = JobEvent(job.id, now, str(Reason.QUEUED), message)
        return self._save_new_job(job, event, idempotency_key, request_hash, sealed, new_secrets)

    def _admit_retry(self, spec: JobSpec, parent: Job) -> JobSpec:
        """Validate and complete the spec for a retry of ``parent``."""
        spec = spec.model_copy(update={"project": spec.project or parent.project})
        # If the parent no longer waits for any job in ``after``, drop that unchanged list. Those
        # jobs have ended, and may be deleted by now.
        if not parent.awaits and spec.after == parent.spec.after:
            spec = spec.model_copy(update={"after": ()})
        has_new_storage = spec.checkpoint.storage != parent.spec.checkpoint.storage
        return self._validator.admit(spec, new_storage=has_new_storage)

    def retry_starts_from(self, parent: Job, step: int | None) -> Origin | None:
        """Return the checkpoint from which ``retry`` would start; None: from zero.

        Raises like ``retry``.
        """
        require_verb_allowed(JobVerb.RETRY, parent)
        return self._validator.origins.find_retry_origin(parent, step)

    def _save_new_job(
        self,
        job: Job,
        event: JobEvent,
        key: str | None,
        request_hash: str,
        sealed_secrets: str | None,
        secret_values: Mapping[str, str],
    ) -> tuple[Job, bool]:
        """Save a new job, or find the one of an equal request. Return it and whether it is new.

        ``key`` is the idempotency key. ``request_hash`` does not cover the ``secret_values``.
        """
        script_warnings = self._validator.check_script(job.spec)
        # The job's paths may lead to other jobs' data. Record those, so that they are
        # not deleted.
        path_references = self._validator.resolve_paths(job)
        job = replace(job, project=job.spec.project or DEFAULT_PROJECT, user=self.principal.user)
        job = replace(job, project_secrets=self._validator.list_project_secrets(job.spec))
        key = self._scope_key(key)
        # The project's other users may now use the job's code too.
        self._ownership.add_project_as_owner(job.spec, job.project)
        if job.parent is not None:
            # Choose a retry's Unix user now. The choice depends on who wrote the parent's code, and
            # the parent may soon be deleted.
            self._choose_user(job)
        unfit = self._known_nodes.explain_never_fits(job.spec.resources)
        limits = None if self.principal.is_admin else self.user_limits
        try:
            saved, created = self._store.add_job(
                job,
                event,
                key,
                request_hash,
                sealed_secrets,
                path_references,
                limits,
                self.principal,
            )
        except SourceDeletedError as error:
            raise RefusedError("parent_deleted", f"{error}; submit a new job") from error
        if not created:
            self._accept_repeat(saved, key, sealed_secrets)
            return saved, False
        saved = self._add_warnings(saved, event.at, script_warnings, secret_values)
        self.principal.audit(target=saved.id, project=saved.project, detail=event.message)
        log_events(event)
        self._wake.set()
        # If no node fits, say so in the answer. The reconciler saves that reason in its next pass,
        # but the submitter may not look again.
        if unfit is not None:
            saved = replace(saved, reason=str(unfit.reason), message=unfit.message)
        return saved, True

    def _accept_repeat(self, saved: Job, key: str | None, sealed_secrets: str | None) -> None:
        """Check and audit a request that repeats the one which created ``saved``.

        Raises KeyReusedError or RefusedError if that request had other secrets.
        """
        # The user may have left the project since the key's first use.
        self.principal.require(saved.project)
        self.principal.audit(target=saved.id, project=saved.project, detail="it exists already")
        try:
            if self._secrets.has_same_secrets(saved.id, sealed_secrets):
                return
        except Locked as error:
            text = (
                "an earlier request created this job, but its secrets cannot be compared with "
                f"yours: {error}"
            )
            raise RefusedError("secrets_locked", text) from error
        # An earlier request has made this job, but with other secrets. It matched either by the
        # idempotency key, or as an active retry.
        if key is not None:
            raise KeyReusedError(
                f"Idempotency-Key: {key!r} was already used with different secrets; "
                "use a new key for a new job"
            )
        raise RefusedError(
            "retry_is_active",
            f"this retry already exists as job {saved.id}, but with different secrets; "
            "cancel that job first",
        )

    def _add_warnings(
        self, job: Job, at: float, script_warnings: list[str], secret_values: Mapping[str, str]
    ) -> Job:
        """Add events for a missing script and for secrets too short to mask. Return the job."""
        for warning in script_warnings:
            self._jobs.add_event(job, JobEvent(job.id, at, str(EventReason.MISCONFIGURED), warning))
        for warning in masking_warnings(secret_values):
            self._jobs.add_event(job, JobEvent(job.id, at, str(EventReason.MISCONFIGURED), warning))
            # ``add_event`` increments the job's version, so read the job again.
            job = self._jobs.job(job.id)
        return job


def _describe_origin(origin: Origin) -> str:
    return f"from the checkpoint of step {origin.step} of {origin.source}"


def _describe_retry_start(job: Job) -> str:
    """Return the words that follow "starts" in the first event of a retry."""
    if job.origin is not None:
        return _describe_origin(job.origin)
    if job.spec.restart.resume:
        return "from the script's own checkpoint, if that job has left one"
    return "from zero"


def _hash_retry_request(parent: Job, spec: JobSpec, step: int | None) -> str:
    """Return a hash by which we recognize a repeated request for this retry."""
    request = dump_spec(spec)
    # Leaving a resource to the server is another request than naming its default.
    request["resources"] |= dict.fromkeys(spec.resources.left_open)
    text = json.dumps(["retry", parent.id, step, request], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()


def new_job(job_id: str, spec: JobSpec, now: float, **facts: Any) -> Job:
    """Return a PENDING job that is not saved yet. ``facts``: its other fields."""
    return Job(
        job_id,
        spec.name,
        spec,
        JobState.PENDING,
        str(Reason.QUEUED),
        "waiting for the scheduler",
        now,
        awaits=tuple(dict.fromkeys(condition.job for condition in spec.after)),
        cost_limit=None if spec.max_cost is None else CostLimit(spec.max_cost),
        **facts,
    )


def new_job_id() -> str:
    """Return ``job-`` and 12 random base32 characters (60 bits)."""
    return "job-" + b32encode(token_bytes(8)).decode().lower()[:12]
