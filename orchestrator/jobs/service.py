"""The operations behind the API. They only save what the user wants; the reconciler does the work. Plain reads are in ``JobQueries``.

Every operation is idempotent, and every refusal has a stable ``code``. All can also raise the store's Unavailable and Unreadable.
"""

from __future__ import annotations

import hashlib
import json
import threading
from base64 import b32encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from secrets import token_bytes
from typing import Any, TypeVar

from keepstep.client.drills import Fault
from keepstep.reasons import EventReason, Reason
from keepstep.units import format_money
from orchestrator.adapters.db.queries import JobQueries
from orchestrator.adapters.db.store import SqlStore
from orchestrator.adapters.storage.checkpoints import StoredCheckpoints
from orchestrator.core import chains
from orchestrator.core.access import AuditEntry, Permission
from orchestrator.core.cost_limits import CostLimit
from orchestrator.core.holds import hold
from orchestrator.core.lifecycle import grace_of
from orchestrator.core.missing_script import explain_missing, find_script
from orchestrator.core.model import Checkpoint, Event, Job, attempt_source
from orchestrator.core.nodes.waiting import apply_cordons
from orchestrator.core.projects import DEFAULT_PROJECT
from orchestrator.core.references import DataReference, list_paths, with_rivals
from orchestrator.core.report_validation import validate_answer
from orchestrator.core.scheduling.answers import Placement, Waiting
from orchestrator.core.scheduling.contenders import Rules
from orchestrator.core.scheduling.explanations import PLANNED_JOB_ID
from orchestrator.core.scheduling.queue import as_reported, decide_queue
from orchestrator.core.spec import JOB_ID, JobSpec, dump, without_values
from orchestrator.core.spec_changes import LIVE_FIELDS, with_changes, with_live_changes
from orchestrator.core.spec_defaults import apply_defaults, open_fields, reopen_resources
from orchestrator.core.spec_errors import FieldError, InvalidSpec
from orchestrator.core.states import AttemptState, Desired, JobState
from orchestrator.core.studies.trials import study_name
from orchestrator.core.user_limits import UserLimits
from orchestrator.core.verbs import REFUSALS, Effect, Verb, effect
from orchestrator.core.without_group import waits
from orchestrator.errors import Conflict, Forbidden, Gone, KeyReused, Locked, NotFound, Refused, Unavailable
from orchestrator.jobs.admission import admit
from orchestrator.jobs.checkpoint_inventory import Inventory
from orchestrator.jobs.costs import Costs
from orchestrator.jobs.event_log import log_events
from orchestrator.jobs.inputs import InputChecks
from orchestrator.jobs.known_nodes import KnownNodes
from orchestrator.jobs.references import DataReferences
from orchestrator.jobs.secrets import JobSecrets, masking_warnings
from orchestrator.jobs.set_admission import equipped, with_members_checked, with_parents
from orchestrator.jobs.sets import most_cost
from orchestrator.jobs.start_from import NEWEST, Origins, at_path, newest_sound, no_checkpoint
from orchestrator.loop.observer import Observer
from orchestrator.people.ownership import Ownership
from orchestrator.ports import Archive, Clock, Groups, Nodes
from orchestrator.principal import SERVER, OnBehalf
from workers.checkpoint.damage import NEWEST_IS_PINNED
from workers.contract.messages import CheckpointCheck, Incident, Origin

T = TypeVar("T")
Intent = Callable[[Job], tuple[Job, str]]  # returns the changed job and the text of its event
_TRIES = 20  # if the reconciler changes the same job at the same time


class Service(OnBehalf):
    """``bundle_exists`` returns whether a bundle (sha256) was uploaded. ``folder_of`` returns the URL of a job's folder. ``wake`` starts
    the next reconciler pass. ``closed``: folders that only an admin's jobs may name. ``bundle_files``: see ``Bundles.list_files``."""

    def __init__(
        self,
        store: SqlStore,
        groups: Groups,
        nodes: Nodes,
        clock: Clock,
        wake: threading.Event,
        *,
        secrets: JobSecrets,
        bundle_exists: Callable[[str], bool],
        bundle_url: Callable[[str], str],
        stored: StoredCheckpoints,
        inventory: Inventory,
        folder_of: Callable[[Job], str],
        inputs: InputChecks,
        references: DataReferences,
        bundle_files: Callable[[str], list[str] | None] = lambda sha256: None,
        costs: Costs | None = None,
        user_limits: UserLimits | None = None,
        rules: Rules | None = None,
        closed: Sequence[str] = (),
        new_id: Callable[[], str] | None = None,
        choose_user: Callable[[Job], object] = lambda job: None,
    ) -> None:
        self._store, self._groups, self._clock, self._wake = store, groups, clock, wake
        self._observer = Observer(store, groups, nodes, secrets, rules or Rules(), clock, folder_of)
        self._secrets, self._closed = secrets, closed
        self._bundle_exists, self._bundle_url = bundle_exists, bundle_url
        self._bundle_files = bundle_files
        self._stored, self._inventory = stored, inventory
        self._folder_of, self._inputs = folder_of, inputs
        self._references = references
        self._new_id = new_id or new_job_id
        self._choose_user = choose_user
        self.user_limits = user_limits or UserLimits()
        self._planning = threading.Lock()
        self._known_nodes, self._costs = KnownNodes(store, clock), costs or Costs(store, clock)

    @property
    def _queries(self) -> JobQueries:
        return self._store.queries(self.principal)

    @property
    def _origins(self) -> Origins:
        return Origins(self._queries, self._inventory)

    @property
    def _ownership(self) -> Ownership:
        return Ownership(self._store.projects).acting_for(self.principal)

    @property
    def references(self) -> DataReferences:
        return self._references.acting_for(self.principal)

    def with_defaults(self, spec: JobSpec) -> JobSpec:
        """Return the spec with the values that the server chooses for today's nodes. Raises InvalidSpec."""
        return apply_defaults(spec, self._known_nodes.all() if spec.resources.gpus_per_node else ())

    def _admitted(self, spec: JobSpec, *, new_storage: bool = True) -> JobSpec:
        """Return the spec with its defaults and project, and with the ids of the jobs whose outputs it reads or that it awaits."""
        if spec.max_cost is not None and spec.study is None:
            self._costs.require_prices()
        spec = admit(self.with_defaults(spec), self._store.projects.all(), self._queries, self._closed)
        if new_storage and spec.checkpoint.storage is not None and (problem := self._stored.unusable(spec.checkpoint.storage)):
            raise Refused("storage_unusable", problem, "checkpoint.storage")
        spec = self._inputs.resolved(with_parents(spec, self._queries), self._queries, self._ownership)
        spec = with_members_checked(spec, partial(self._admitted, new_storage=False), self._known_nodes)
        if new_storage:
            self.references.refuse_nested_storage(spec)
        return spec

    def caveat(self, spec: JobSpec) -> str:
        """Return what the submitter should know, such as what a study may cost. Raises like ``plan``."""
        spec = self.with_defaults(spec)
        if spec.study is None:
            return spec.caveat
        cost = most_cost(without_values(self._admitted(spec))[0], self._known_nodes, self._costs, self._clock.now())
        return ". ".join(filter(None, (cost, spec.caveat)))

    def check_before_storing(self, spec: JobSpec, files: list[str]) -> None:
        """Refuse a job whose bundle is not stored yet. ``files``: the names in that bundle. Raises like ``submit``."""
        self.starts_from(self._admitted(spec))
        self.check_script(spec, files)

    def check_script(self, spec: JobSpec, files: list[str] | None = None) -> list[str]:
        """Raise InvalidSpec if the job's code lacks its script, or return warnings where we do not refuse it.

        ``files``: the names in ``spec.bundle``, if that is not stored."""
        warnings = []
        for each in with_rivals(self._admitted(spec)) if spec.study else [spec]:
            script = find_script(each)
            if script is None:
                continue
            is_given = files is not None and each.bundle == spec.bundle
            known = files if is_given else self._list_code(each)
            missing = None if known is None else explain_missing(each, script, known)
            if missing is None:
                continue
            if missing.refuses:
                raise InvalidSpec(FieldError("command", missing.message))
            warnings.append(missing.message)
        return warnings

    def _list_code(self, spec: JobSpec) -> list[str] | None:
        """Return the names in the job's bundle; None if the principal cannot know them."""
        if spec.bundle is None:
            return []
        return self._bundle_files(spec.bundle) if self._ownership.may_use(spec.bundle) else None

    def submit(self, spec: JobSpec, idempotency_key: str | None, body_hash: str) -> tuple[Job, bool]:
        """Create a job, or find the one that the same key created before. Return it and whether it is new. ``body_hash``: of the spec
        without secret values. Raises KeyReused, InvalidSpec, Refused ``bundle_not_found``, ``storage_unusable``, ``secrets_locked``."""
        chosen = open_fields(spec)
        spec = self._admitted(spec)
        origin, now = self.starts_from(spec, planning=False), self._clock.now()
        self._check_bundle(spec)  # last, because older clients upload the code when nothing else is wrong
        spec, values = without_values(spec)
        job = _new_job(self._new_id(), spec, now, origin=origin, chosen=chosen)
        where = "" if origin is None else f"; starts {_from(origin)}"
        is_latest = spec.start_from is not None and spec.start_from.step is None
        if is_latest and origin and origin.job_id and (source := self._queries.job(origin.job_id)):
            where += self._origins.explain_skipped(source)
        caveat = self.caveat(spec)
        event = Event(job.id, now, str(Reason.SUBMITTED), f"submitted as {job.name!r}{where}" + (f". {caveat}" if caveat else ""))
        return self._add(equipped(job, None), event, idempotency_key, body_hash, self._secrets.seal(values), values)

    def starts_from(self, spec: JobSpec, planning: bool = True) -> Origin | None:
        """Return the checkpoint that ``start_from`` refers to; None if the job starts from zero, or if we are ``planning`` and it is in
        code that is not uploaded yet. Raises InvalidSpec, Refused ``bundle_not_found``."""
        wanted = spec.start_from
        if wanted is None:
            return None
        projects = self._store.projects.all()
        project = projects[admit(spec, projects, self._queries, self._closed).project or DEFAULT_PROJECT]
        if wanted.path is None:
            return self._origins.named(wanted, project.name)
        if wanted.in_working_dir:
            if planning and not (spec.bundle and self._has_bundle(spec.bundle)):
                return None
            self._check_bundle(spec)
        return at_path(spec, project, spec.bundle and self._bundle_url(spec.bundle), self._stored)

    def _resolve_paths(self, job: Job) -> set[DataReference]:
        """Return the references of a new job's paths. Raises InvalidSpec if their data is gone."""
        paths = list(list_paths(job.spec, job.origin))
        if not paths:
            return set()
        references = self.references.resolve_paths(paths)
        # Look again: a job that was deleted since the first check has given no reference.
        for spec in with_rivals(job.spec):
            self._inputs.resolved(spec, self._queries, self._ownership)
        if job.origin and not job.origin.job_id and job.spec.start_from and not job.spec.start_from.in_working_dir:
            self.starts_from(job.spec)
        return references

    def _add(self, job: Job, event: Event, key: str | None, asked: str, sealed: str | None, values: Mapping[str, str]) -> tuple[Job, bool]:
        """Save a new job. ``asked``: hash of the request, without the ``values`` of its secrets."""
        warnings = self.check_script(job.spec)
        by_path = self._resolve_paths(job)
        job = replace(job, project=job.spec.project or DEFAULT_PROJECT, user=self.principal.user)
        key = key and (key if self.principal.token is None else f"{self.principal.user} {key}")  # keys have no spaces
        for spec in with_rivals(job.spec):
            self._ownership.used_by(spec, job.project)
        if job.parent is not None:
            self._choose_user(job)  # now, because the parent shows who wrote the code, and it may be deleted soon
        unfit = self._known_nodes.never_fit(job.spec.resources)
        limits = None if self.principal.is_admin else self.user_limits
        try:
            saved, created = self._store.add_job(job, event, key, asked, sealed, by_path, limits)
            self.principal.require(saved.project)  # the user may have left it since the key's first use
            same = created or self._secrets.same(saved.id, sealed)
        except Locked as error:
            text = f"an earlier request created this job, but its secrets cannot be compared with yours: {error}"
            raise Refused("secrets_locked", text) from error
        except Gone as error:
            raise Refused("parent_deleted", f"{error}; submit a new job") from error
        if not same and key is not None:
            raise KeyReused(f"Idempotency-Key: {key!r} was already used with different secrets; use a new key for a new job")
        if not same:
            raise Refused(
                "retry_is_active", f"this retry already exists as job {saved.id}, but with different secrets; cancel that job first"
            )
        for warning in warnings if created else ():
            self.note(saved, Event(saved.id, event.at, str(EventReason.SCRIPT_NOT_FOUND), warning))
        for warning in masking_warnings(values) if created else ():
            self.note(saved, Event(saved.id, event.at, str(EventReason.SECRET_NOT_MASKED), warning))
            saved = self.job(saved.id)
        self.principal.audit(target=saved.id, project=saved.project, detail=event.message if created else "it exists already")
        if created:
            log_events(event)
        self._wake.set()
        if created and unfit is not None:  # the next pass saves this reason, but the submitter may not look again
            saved = replace(saved, reason=str(unfit.reason), message=unfit.message)
        return saved, created

    def plan(self, spec: JobSpec) -> Placement | Waiting:
        """Return where a job would run if it were submitted now, or why it would wait. Changes nothing.

        Raises InvalidSpec, Refused ``storage_unusable``.
        """
        spec = self._admitted(spec)
        world, now = self._observer.world(None), self._clock.now()
        projects = self._store.projects.all()
        world = replace(world, rules=replace(world.rules, projects=projects))  # the observer reads none while no job is active
        world = apply_cordons(as_reported(world), self._store.nodes.records(), now)
        new = equipped(_new_job(PLANNED_JOB_ID, without_values(spec)[0], now, project=spec.project), None)
        if spec.after and (new := chains.follow(new, self._store.sets.parents([new]), now).job).chain.awaits:
            return Waiting(Reason(new.reason), new.message)
        if held := hold(new, {}, projects, now):
            return Waiting(held.reason, f"it would be suspended, because {held.why}; {held.remedy}")
        with self._planning:  # this only computes, so several at once would just slow other requests
            return decide_queue(world, [*filter(waits, world.jobs), new], now).answers[new.id]

    def job(self, ref: str) -> Job:
        """Return the job with this id, else the newest job with this name; active jobs win.

        Raises NotFound ``job_not_found``, Refused ``ambiguous_name`` if several projects have the name."""
        job = self._queries.job(ref)
        if job is None:
            raise NotFound("job_not_found", f"no job has the id or name {ref!r}; `keepstep ls` lists them")
        return job

    def cancel(self, ref: str, grace_s: float | None = None, force: bool = False) -> Job:
        """Cancel a job. ``force``: kill its ranks at once, and skip the final checkpoint. If it is already being cancelled, this can only
        shorten the grace period or add ``force``.

        Raises NotFound, Refused ``job_is_final`` (SUCCEEDED, FAILED) or ``ambiguous_name``.
        """

        who = self.principal.who

        def wanted(job: Job) -> tuple[Job, str]:
            asked = job.desired is Desired.CANCEL
            if force and not job.state.final:
                text = "its study stops it at the target" if job.is_at_target else f"{who} cancelled the job without a final checkpoint"
                return replace(job, desired=Desired.CANCEL, grace_s=0.0, forced=True), text
            known_s = grace_of(job, self._queries.attempt(job.id, job.attempt))
            if asked and (job.state.final or grace_s is None or grace_s >= known_s):
                return job, ""
            text = f"{who} shortened the grace period to {grace_s:g} s" if asked else f"{who} cancelled the job"
            return replace(job, desired=Desired.CANCEL, grace_s=grace_s), text

        job = self._intend(ref, Verb.CANCEL, Reason.CANCEL_REQUESTED, wanted)
        if job.attempt:  # it may have been suspended, and no attempt will follow
            self._stored.discard_bases(self._folder_of(job), job.attempt)
        return job

    def suspend(self, ref: str) -> Job:
        """Save a job's state and free its nodes until ``resume``. If an operator suspends another user's job, only operators resume it.

        Raises NotFound, Refused ``job_is_final``, ``job_is_cancelling``, ``ambiguous_name``.
        """

        def wanted(job: Job) -> tuple[Job, str]:
            if self._is_operator and self.principal.user != job.user:
                job = replace(job, suspended_by=self.principal.user)
            return replace(job, desired=Desired.SUSPEND), f"{self.principal.who} suspended the job"

        return self._intend(ref, Verb.SUSPEND, Reason.SUSPEND_REQUESTED, wanted)

    def resume(self, ref: str) -> Job:
        """Put a job back into the queue that is suspended, or pauses after a lost attempt. One that is still being suspended follows when
        that is done. Raises like ``suspend``, Forbidden, and Refused ``job_is_held``."""

        def wanted(job: Job) -> tuple[Job, str]:
            self._respect_suspension(job, job.suspended_by, Verb.RESUME)
            if job.state is JobState.SUSPENDED and job.desired is Desired.RUN and self._is_held(job):
                raise Refused("job_is_held", f"job {job.id} cannot resume: it is {job.message}")
            job = replace(job, turn=replace(job.turn, retry_at=None))
            return replace(job, desired=Desired.RUN, suspended_by=None), f"{self.principal.who} resumed the job"

        return self._intend(ref, Verb.RESUME, EventReason.RESUME_REQUESTED, wanted)

    @property
    def _is_operator(self) -> bool:
        """KeepStep itself does not count: it suspends and resumes trials for the owner of a study."""
        return self.principal != SERVER and self.principal.may(Permission.OPERATE)

    def _respect_suspension(self, job: Job, operator: str | None, verb: Verb) -> None:
        if operator is not None and not self._is_operator:
            raise Forbidden(f"a suspension by {operator} applies to {job.kind} {job.id}; ask an operator or an admin to {verb} it")

    def _is_held(self, job: Job) -> bool:
        return hold(job, {one.id: one for one in self._store.sets.open()}, self._store.projects.all(), self._clock.now()) is not None

    def set_max_cost(self, ref: str, amount: float | None) -> Job:
        """Change or remove the cost limit of a job or set. A job that the old one has stopped then resumes.

        Raises NotFound, InvalidSpec, Refused ``job_is_final``, ``job_is_cancelling``, ``limit_already_spent``, ``ambiguous_name``."""
        for _ in range(_TRIES):
            check(Verb.SUSPEND, job := self.one(ref))
            if amount is not None:
                self._costs.require_prices()
                spent, old = self._costs.of_jobs([job.id])[job.id].cost() or 0.0, job.cost_limit
                if old is not None and old.reached and amount <= max(spent, old.amount):
                    text = f"job {job.id} has reached its limit of {old.amount:g}, and has cost {format_money(spent, self._costs.currency)}"
                    raise Refused("limit_already_spent", f"{text}; give more than both", "max_cost")
            text = f"{self.principal.who} set max_cost to {'none' if amount is None else format_money(amount, self._costs.currency)}"
            event = Event(job.id, self._clock.now(), str(EventReason.COST_LIMIT_CHANGED), text)
            if saved := self._store.limits.save(job, None if amount is None else CostLimit(amount), [event]):
                self.principal.audit(detail=text)
                log_events(event)
                self._wake.set()
                return saved
        raise Conflict(f"job {ref} kept changing")

    def make_preemptible(self, ref: str) -> Job:
        """Set ``preemptible: true`` in the spec of a job, or of a set and its active members, so that they may borrow GPUs.

        There is no way back, because a borrower could then keep another project's quota. Raises like ``suspend``.
        """
        text = f"{self.principal.who} made the job preemptible, so it may borrow GPUs"

        def wanted(job: Job) -> tuple[Job, str]:
            return replace(job, spec=job.spec.model_copy(update={"preemptible": True})), text

        return self._change_with_members(ref, EventReason.MADE_PREEMPTIBLE, wanted)

    def change(self, ref: str, changes: Mapping[str, Any]) -> Job:
        """Change budgets, priority or secrets of a job, or of a set and its active members. A job that pauses then tries at once.

        Raises like ``suspend``, InvalidSpec, Forbidden, Refused ``secrets_locked``."""
        found = self.one(ref)
        _, values = with_live_changes(found.spec, changes)
        if values and self.principal.user != found.user and not self.principal.is_admin:
            raise Forbidden(f"only user {found.user} or an admin may change the secrets of job {found.id}")
        shown = (f"{name} to {value if name in LIVE_FIELDS else 'a new value'}" for name, value in changes.items())
        text = f"{self.principal.who} set {', '.join(shown)}"

        def wanted(job: Job) -> tuple[Job, str]:
            turn = replace(job.turn, retry_at=None, revision=job.turn.revision + 1)
            fields = {name: value for name, value in changes.items() if name in LIVE_FIELDS}
            return replace(job, spec=with_live_changes(job.spec, fields)[0], turn=turn), text

        try:
            self._change_with_members(found.id, EventReason.SPEC_CHANGED, wanted, values)
        except Locked as error:
            raise Refused("secrets_locked", f"the other secrets of job {found.id} cannot be decrypted: {error}; set all of them") from error
        for warning in masking_warnings(values):
            self.note(self.job(found.id), Event(found.id, self._clock.now(), str(EventReason.SECRET_NOT_MASKED), warning))
        return self.job(found.id)

    def _change_with_members(self, ref: str, reason: EventReason, wanted: Intent, secrets: Mapping[str, str] | None = None) -> Job:
        saved = self._intend(ref, Verb.SUSPEND, reason, wanted, secrets)
        if saved.set_state is not None:
            for member_id in self._queries.active_members(saved.id):
                with suppress(Refused):  # it is ending
                    self._intend(member_id, Verb.SUSPEND, reason, wanted, secrets)
            self.principal.audit(target=saved.id)
        return saved

    def retry(
        self, ref: str, step: int | None = None, idempotency_key: str | None = None, changes: Mapping[str, Any] | None = None
    ) -> tuple[Job, bool]:
        """Create a job with the spec and secrets of an ended one, and ``changes`` ({dotted field name: value}). Return it and whether it is
        new: while a retry is active, the same request returns it. Starts from the checkpoint of ``step``, by default the newest intact one.

        Raises NotFound, Forbidden, KeyReused, InvalidSpec, Refused ``job_not_final``, ``no_sound_checkpoint``, ``checkpoint_damaged``,
        ``parent_deleted``, ``secrets_locked``, ``retry_is_active``, and the errors of ``submit`` for changed fields.
        """
        parent = self.job(ref)
        check(Verb.RETRY, parent)
        self._respect_suspension(parent, self._queries.suspending_operator(parent), Verb.RETRY)
        spec = reopen_resources(parent.spec, parent.chosen)
        spec, new = without_values(with_changes(spec, changes)) if changes else (spec, {})
        chosen = open_fields(spec)
        spec = spec.model_copy(update={"project": spec.project or parent.project})
        if not parent.chain.awaits and spec.after == parent.spec.after:  # they have ended, and may be deleted by now
            spec = spec.model_copy(update={"after": ()})
        spec = self._admitted(spec, new_storage=spec.checkpoint.storage != parent.spec.checkpoint.storage)
        origin, now = self._origins.of_retry(parent, step), self._clock.now()
        if spec.bundle != parent.spec.bundle or spec.study:
            self._check_bundle(spec)
        job = equipped(_new_job(self._new_id(), spec, now, parent=parent.id, origin=origin, chosen=chosen), parent)
        job = replace(job, protection=parent.protection.for_retry())
        where = "from zero" if origin is None else _from(origin)
        if origin is None and spec.restart.resume:
            where = "from the script's own checkpoint, if that job has left one"
        if job.set_state is not None and job.set_state.started:
            where = "the members that have no result, each from its checkpoint"
        if step is None:
            where += self._origins.explain_skipped(parent)
        changed = f"; changed: {', '.join(sorted(changes))[:300]}" if changes else ""
        event = Event(job.id, now, str(Reason.SUBMITTED), f"submitted as a retry of job {parent.id}; starts {where}{changed}")
        request = dump(spec)
        request["resources"] |= dict.fromkeys(reopen_resources(spec, chosen).resources.left_open)  # they change with the nodes
        asked = hashlib.sha256(json.dumps(["retry", parent.id, step, request], sort_keys=True).encode()).hexdigest()
        try:
            sealed = self._secrets.merge(parent, spec.secrets, new)
        except Locked as error:
            raise Refused("secrets_locked", f"the secrets of job {parent.id} cannot be decrypted: {error}; submit a new job") from error
        return self._add(job, event, idempotency_key, asked, sealed, new)

    def retry_starts_from(self, parent: Job, step: int | None) -> Origin | None:
        """Return the checkpoint from which ``retry`` would start; None: from zero. Raises like ``retry``."""
        check(Verb.RETRY, parent)
        return self._origins.of_retry(parent, step)

    def _intend(self, ref: str, verb: Verb, reason: Reason | EventReason, wanted: Intent, secrets: Mapping[str, str] | None = None) -> Job:
        """Save what a user wants. ``secrets``: new values."""
        for _ in range(_TRIES):
            job = self.one(ref)
            check(verb, job)
            changed, text = wanted(job)
            if changed == job:
                return job
            event = Event(job.id, self._clock.now(), str(reason), text, attempt=job.attempt or None)
            sealed = self._secrets.merge(job, job.spec.secrets, secrets) if secrets else None
            try:
                saved = self._store.save_intent(changed, event, with_spec=changed.spec != job.spec, sealed=sealed)
            except Conflict:
                continue
            self.principal.audit(detail=text)
            log_events(event)
            self._wake.set()
            return saved
        raise Conflict(f"job {ref} kept changing")

    def delete(self, job_id: str, why: str = "a user deleted the job") -> None:
        """Delete an ended job with its checkpoints, logs and history. If this fails midway, ``Retention`` finishes it.

        ``why`` goes to the audit log and the server's log.

        Raises NotFound, Refused ``id_needed``, ``job_not_final``, ``job_not_removed``, ``checkpoint_pinned``, ``checkpoint_in_use``,
        ``input_in_use``, ``member_in_use``.
        """
        if not JOB_ID.fullmatch(job_id):
            raise Refused("id_needed", f"{job_id!r} is not a job id; deletion is final, so it needs the id; run `keepstep ls` to see it")
        job = self.job(job_id)
        check(Verb.DELETE, job)
        newest = self._queries.attempt(job.id, job.attempt)
        if newest is not None and newest.state is not AttemptState.ENDED:
            text = f"KeepStep is still cleaning up after attempt {newest.number} of job {job.id}; try again in a moment"
            raise Refused("job_not_removed", text)
        self.references.begin_job_deletion(job.id, self._clock.now())
        while job.set_state and (members := self._queries.jobs(None, {}, 100, None, member_of=job.id)[0]):
            for member in members:
                self.delete(member.id, why)
        self.principal.audit(target=job.id)
        try:
            self._stored.remove_folder(self._folder_of(job))
        except Unavailable as error:
            text = f"its folder cannot be removed: {error}; KeepStep tries again every 10 minutes"
            if job.deleting_at is None:  # else the event exists already
                self.note(job, Event(job.id, self._clock.now(), str(Reason.NOT_REMOVED), text))
            raise Unavailable(f"job {job.id} is not deleted yet: {text}") from error
        self._store.delete_job(job.id)
        self.principal.audit(detail=f"its name was {job.name!r}")
        if self.principal == SERVER:
            self._store.audit.add(AuditEntry(self._clock.now(), SERVER.user, str(EventReason.DELETED), job.id, job.project, detail=why))
        log_events(Event(job.id, self._clock.now(), str(EventReason.DELETED), f"{why}; its checkpoints, logs and history are gone"))

    def incident(self, job_id: str, attempt: int, generation: int, number: int = 0) -> Incident:
        """Return the incident with this key. Raises NotFound ``incident_not_found``."""
        found = self._queries.incident(job_id, attempt, generation, number)
        if found is None:
            text = f"job {job_id} has no incident in attempt {attempt}, generation {generation}; `keepstep incidents` lists them"
            raise NotFound("incident_not_found", text)
        return found

    def latest_step(self, job: Job) -> int:
        """Return the step of the newest checkpoint that is neither damaged nor ruined by NaN. Raises NotFound ``checkpoint_not_found``."""
        checkpoints, _ = self._queries.checkpoints(job.results_id, NEWEST, None)
        newest_by_step: dict[int, Checkpoint] = {}
        for checkpoint in checkpoints:
            newest_by_step.setdefault(checkpoint.step, checkpoint)  # the one that the step's number means
        newest = newest_sound(job, list(newest_by_step.values()))
        if newest is None:
            raise NotFound("checkpoint_not_found", f"job {job.id} has no intact checkpoint; `keepstep checkpoints {job.id}` lists all")
        return newest.step

    def checkpoint(self, ref: str, step: int) -> Checkpoint:
        """Return the newest checkpoint of a step. Raises NotFound ``job_not_found``, ``checkpoint_not_found``."""
        job = self.job(ref)
        found = self._queries.checkpoint(job.results_id, step)
        if found is None:
            raise NotFound("checkpoint_not_found", no_checkpoint(job, step))
        return found

    def verify_checkpoint(self, ref: str, step: int) -> Checkpoint:
        """Read every byte of a checkpoint and save the result. Raises NotFound."""
        known = self.checkpoint(ref, step)
        problem = self._stored.verify(known.url)
        if problem is not None:  # retention may have removed it meanwhile
            self._inventory.refresh(self.job(known.job_id))
            if self.checkpoint(known.job_id, step).url != known.url:  # replaced by a newer one
                return self.verify_checkpoint(known.job_id, step)
        self._store.save_check(known.job_id, CheckpointCheck(known.url, self._clock.now(), problem))
        if problem is not None and known.problem is None:
            text = f"the checkpoint of step {step} ({known.url}) is damaged: {problem}"
            self.note(self.job(known.job_id), Event(known.job_id, self._clock.now(), str(EventReason.STATE_UNUSABLE), text))
        return self.checkpoint(known.job_id, step)

    def pin_checkpoint(self, ref: str, step: int, pinned: bool) -> Checkpoint:
        """Pin a checkpoint, so that retention keeps it, or unpin it.

        Raises NotFound, Refused ``checkpoint_damaged``, ``checkpoint_in_use``, ``input_in_use``."""
        known = self.checkpoint(ref, step)
        if pinned and not _ask_storage(known, self._stored.pin):
            raise NotFound("checkpoint_not_found", f"the checkpoint of step {step} is no longer in storage; retention has removed it")
        if not pinned:
            self.references.begin_unpin(known)
            _ask_storage(known, self._stored.unpin)
        if pinned != (known.pinned_at is not None):
            now = self._clock.now()
            if not self._store.save_pin(known.job_id, known.url, now if pinned else None):
                raise NotFound("checkpoint_not_found", f"job {known.job_id} is being deleted, with its checkpoints")
            text = "is pinned, so KeepStep will not remove it" if pinned else "is no longer pinned"
            self.note(
                self.job(known.job_id), Event(known.job_id, now, str(EventReason.PIN_CHANGED), f"the checkpoint of step {step} {text}")
            )
        return self.checkpoint(known.job_id, step)

    def checkpoint_archive(self, ref: str, step: int) -> tuple[Checkpoint, Archive]:
        """Return a checkpoint and its files as a tar. Raises NotFound, Refused ``checkpoint_damaged``."""
        known = self.checkpoint(ref, step)
        return known, _ask_storage(known, self._stored.archive)

    def drill(self, ref: str, fault: Fault, rank: int) -> str:
        """Inject a real fault into a running job. Return a sentence that says what was done.

        Raises NotFound, Refused ``job_not_running``, ``rank_out_of_range``, ``drill_not_possible``, ``ambiguous_name``,
        ``checkpoint_in_use``, ``input_in_use``.
        """
        job = with_ranks(self.one(ref))
        if job.state is not JobState.RUNNING or job.desired is not Desired.RUN:
            raise Refused("job_not_running", f"job {job.id} is {job.state}; a drill needs a job that is RUNNING")
        world_size = job.spec.resources.world_size
        if not 0 <= rank < world_size:
            raise Refused("rank_out_of_range", f"rank: job {job.id} has ranks 0 to {world_size - 1}, not {rank}")
        if fault == "corrupt_checkpoint":
            self._protect_newest_checkpoint(job)
        try:
            done: str = validate_answer(str, self._groups.drill(job.id, job.attempt, fault, rank))
        except ValueError as error:
            raise Refused("drill_not_possible", str(error)) from error
        source = attempt_source(job.attempt)
        self.note(job, Event(job.id, self._clock.now(), str(EventReason.DRILL_INJECTED), done, source, attempt=job.attempt, rank=rank))
        self.principal.audit(detail=f"drill {fault} on rank {rank}")  # instead of the job's answer
        self._wake.set()
        return done

    def _protect_newest_checkpoint(self, job: Job) -> None:
        """Raise Refused if a drill would damage a needed or pinned checkpoint. Coordinators check the pin too, except those of 0.2."""
        checkpoints, _ = self._queries.checkpoints(job.id, NEWEST, None)
        newest = next((checkpoint for checkpoint in checkpoints if checkpoint.problem is None), None)
        if newest is None:
            return
        self.references.refuse_damage(newest)
        if newest.pinned_at is not None:
            raise Refused("drill_not_possible", NEWEST_IS_PINNED)

    def note(self, job: Job, event: Event) -> None:
        """Add an event to a job, even if the job changes at the same time."""
        for _ in range(_TRIES):
            try:
                self._store.save_intent(job, event)
            except Conflict:
                job = self.job(job.id)
            else:
                self.principal.audit(detail=event.message)
                log_events(event)
                return

    def _has_bundle(self, sha256: str) -> bool:
        return self._ownership.may_use(sha256) and self._bundle_exists(sha256)

    def _check_bundle(self, spec: JobSpec) -> None:
        for bundle in (each.bundle for each in with_rivals(spec) if each.bundle and not self._has_bundle(each.bundle)):
            text = f"{bundle} was not uploaded; PUT /api/v1/bundles/{bundle} first"
            raise Refused("bundle_not_found", text, "bundle")

    def one(self, ref: str) -> Job:
        """Return the job that an operation refers to. Raises Refused ``ambiguous_name`` if several active jobs share the name."""
        active = [] if JOB_ID.fullmatch(ref) else self._queries.active(ref)
        if len(active) > 1:
            raise Refused("ambiguous_name", f"several active jobs have the name {ref!r}: {', '.join(active)}; use an id instead")
        return self.job(ref)


def check(verb: Verb, job: Job) -> None:
    """Raises Refused if the job's state does not allow ``verb``."""
    found = effect(verb, job)
    if not isinstance(found, Effect):
        raise Refused(found, f"job {job.id} is {job.state}, so {verb} is refused: {REFUSALS[found]}")


def with_ranks(job: Job) -> Job:
    """Raises Refused ``job_not_running`` for a set."""
    if job.set_state is not None:
        raise Refused("job_not_running", f"{job.kind} {job.id} has no ranks; choose a member from `keepstep ls --member-of {job.id}`")
    return job


def _ask_storage(checkpoint: Checkpoint, ask: Callable[[str], T]) -> T:
    """Call ``ask`` with the URL of a checkpoint. Raises Refused if the checkpoint is damaged."""
    try:
        return ask(checkpoint.url)
    except ValueError as error:
        raise Refused("checkpoint_damaged", f"the checkpoint of step {checkpoint.step} cannot be read: {error}") from error


def _from(origin: Origin) -> str:
    return f"from the checkpoint of step {origin.step} of {origin.source}"


def _new_job(job_id: str, spec: JobSpec, now: float, **facts: Any) -> Job:
    name = study_name(spec, spec.study) if spec.study else spec.name
    return Job(job_id, name, spec, JobState.PENDING, str(Reason.SUBMITTED), "waiting for the scheduler", now, **facts)


def new_job_id() -> str:
    """Return ``job-`` and 12 random base32 characters (60 bits)."""
    return "job-" + b32encode(token_bytes(8)).decode().lower()[:12]
