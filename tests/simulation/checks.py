"""The invariants of every run: a store that checks each save, and final checks.

Safety is checked at each save, against the row that was there before; liveness when faults have stopped.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

from keepstep.protocol.reasons import Reason
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, Job
from orchestrator.jobs.model.states import ATTEMPT_TRANSITIONS, TRANSITIONS, AttemptState, JobState, StopCause
from orchestrator.jobs.rules.lifecycle.transitions import ABSENCE_MESSAGES
from tests.simulation.clock import Crash, Dice
from tests.simulation.storage import Storage
from workers.contract.messages import Incident

KEPT_FAILURES = 100  # a longer history may drop its oldest


class Violation(BaseException):
    """A broken rule, named at the start of the message. Not an Exception, so the loop cannot mistake it for one job's failure."""


class CheckedStore:
    """The real store, with crashes and silences around its writes, and each write checked."""

    def __init__(self, store: Any, dice: Dice, storage: Storage, left_of: Callable[[str], list[Any]]) -> None:
        self._store, self._dice, self._storage, self._left_of = store, dice, storage, left_of
        self.saved: Callable[[JobUpdate], None] = lambda step: None
        self.crash = ""  # the next save has a crash before or after it
        self._attempts: dict[str, dict[int, Attempt]] = {}  # as saved last

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def open_jobs(self) -> Any:
        if self._dice.fault(0.01):
            raise Unavailable("database is away")
        return self._store.open_jobs()

    def saved_attempt(self, job_id: str, number: int) -> Attempt | None:
        return self._attempts.get(job_id, {}).get(number)

    def save_explanations(self, jobs: Sequence[Job], fence: int) -> None:
        if jobs:
            self._check_fence(fence, lambda: self._store.save_explanations(jobs, fence))

    def _check_suspended(self, job: Job) -> None:
        """Check that the job has no group, and that its resume point matches the database."""
        if self._left_of(job.id):
            raise Violation(f"a suspended job has no group: {self._left_of(job.id)} exists")
        if any(not rollback.is_done for rollback in job.protection.rollbacks[-1:]):
            return  # only its next start finds the checkpoint
        recorded = max((c.step for c in self._store.checkpoints(job.id, 200, None)[0] if not c.ruined), default=None)
        if recorded != job.checkpoint_step:
            raise Violation(f"a reported checkpoint is recorded: {job.checkpoint_step} is reported, {recorded} is recorded")
        stored = recorded if recorded is not None or job.origin is None else job.origin.step  # that of the job which it retries
        behind = (job.best_step or 0) - (stored or 0)
        expected = "behind its last one" if stored else "will repeat its"
        if behind > 0 and job.attempt and expected not in job.message:
            raise Violation(f"a suspended job says how many steps it loses: {behind} behind, and {job.message!r}")

    def _check_fence(self, fence: int, save: Callable[[], Any]) -> Any:
        """The newest fence is read beside the code that is tested."""
        with closing(self._store._engine.raw_connection()) as connection:
            ((newest,),) = connection.execute("SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'fence'")
        saved = save()
        if fence != newest:
            raise Violation(f"who lost the lease writes nothing: {fence} wrote, {newest} leads")
        return saved

    def save_update(self, step: JobUpdate, fence: int) -> Job:
        if step.attempt and step.attempt.intake.problems:
            raise Violation(f"the server believes an honest group: {step.attempt.intake.problems}")
        if self._dice.fault(0.01):
            raise Unavailable("database is away")
        crash, self.crash = self.crash, ""
        if self._dice.fault(0.01) or crash == "before":
            raise Crash("before the save")
        before = self._store.job(step.job.id)
        saved: Job = self._check_fence(fence, lambda: self._store.save_update(step, fence))
        check_job(before, saved, self._storage)
        if saved.state.final and self._left_of(saved.id):
            raise Violation(f"nothing is left behind a final job: {saved.state}, and {self._left_of(saved.id)} exists")
        if saved.state is JobState.SUSPENDED and before.state is not JobState.SUSPENDED:
            self._check_suspended(saved)
        if step.attempt is not None:
            known = self._attempts.setdefault(step.job.id, {})
            check_attempt(before, known, step.attempt)
            lost = step.attempt.message in ABSENCE_MESSAGES.values() and known[step.attempt.number].state is AttemptState.ACTIVE
            if lost and (saved.id, step.attempt.number) in self._left_of(saved.id):
                raise Violation(f"a group is lost when it is gone, not when it is silent: {saved.id}.{step.attempt.number}")
            known[step.attempt.number] = step.attempt
        self.saved(step)
        if self._dice.fault(0.01):
            raise Unavailable("saved, but the answer was lost")
        if self._dice.fault(0.01) or crash == "after":
            raise Crash("after the save")
        return saved


def check_job(before: Job, after: Job, storage: Storage) -> None:
    if before.state != after.state and after.state not in TRANSITIONS[before.state]:
        raise Violation(f"transitions only from the table: {before.state} -> {after.state}")
    if before.state.final and (before.state, before.reason, before.ended_at) != (after.state, after.reason, after.ended_at):
        raise Violation(f"final is final: {before.state}/{before.reason} -> {after.state}/{after.reason}")
    if after.reason not in {*Reason}:
        raise Violation(f"reasons are those of the table: {after.reason}")
    if after.state.final and after.ended_at is None:
        raise Violation("a final job has an end")
    # A late report may predate newer commits. But a generation always restores the commits from before its start.
    restored = storage.newest(after.id, (after.attempt, after.generation)) - 1  # a verification repeats a step
    if before.step is not None and (after.step is None or after.step < min(before.step, restored)):
        raise Violation(f"a step never goes back further than the newest checkpoint: {before.step} -> {after.step}")
    if after.state is JobState.SUCCEEDED and after.id in storage.nan_steps:
        raise Violation(f"a job with NaN weights never succeeds: {after.id}")
    if (after.best_step or 0) > max(storage.logs.best_step(after.id), after.origin.step if after.origin else 0):
        raise Violation(f"a reported step was really made: {after.best_step} of {after.id}")
    has_rolled_back = after.protection.rollbacks != before.protection.rollbacks
    if (
        ((after.best_step or 0) < (before.best_step or 0) and not has_rolled_back)
        or after.generation < before.generation
        or after.attempt < before.attempt
    ):
        raise Violation("best step, generation and attempt only grow")
    forgotten = {(f.at, f.signature) for f in before.failures} - {(f.at, f.signature) for f in after.failures}
    if forgotten and len(after.failures) < KEPT_FAILURES:  # no run is as long as the window of the budgets
        raise Violation("budgets survive: a failure was forgotten")
    has_left_for_crashes = any(node.trouble == "repeated_crashes" for node in after.scheduling.node_history.avoided_nodes)
    crash_count = sum(not failure.signature.startswith("signal SIGKILL") for failure in after.failures)
    had_illegal_access = any(failure.cause == "illegal_access" for failure in after.failures)
    if has_left_for_crashes and crash_count < 3 and not had_illegal_access:
        raise Violation(f"a job leaves a node only after repeated crashes or an illegal access: {after.failures}")
    is_request = {before.stop_cause, after.stop_cause} & {StopCause.CANCEL, StopCause.SUSPEND}
    if is_request and before.stop != after.stop and after.stop_cause is not StopCause.NEEDS_ACTION:
        raise Violation("only a user begins or ends a cancel or a suspend")


def check_attempt(job: Job, known: dict[int, Attempt], after: Attempt) -> None:
    places = after.nodes + after.reserves
    if len({place.index for place in places}) < len(places) or {p.node_id for p in after.nodes} & {p.node_id for p in after.reserves}:
        raise Violation(f"a reserve is not among the nodes that a job pays for: {after.reserves} and {after.nodes}")
    before = known.get(after.number)
    if before is None:
        unended = [a.number for a in known.values() if a.state is not AttemptState.ENDED]
        if unended:
            raise Violation(f"one attempt at a time: {after.number} is made while {unended} have not ended")
        if job.scheduling.retry_at is not None:
            raise Violation(f"pauses hold: attempt {after.number} is made during one")
        if job.stop is not None:
            raise Violation("a cancelled or suspended job gets no new attempt")
    elif before.state != after.state and after.state not in ATTEMPT_TRANSITIONS[before.state]:
        raise Violation(f"attempt transitions only from the table: {before.state} -> {after.state}")


def check_labels(job: Job, held: list[dict[str, str]]) -> None:
    """``held``: the labels of each node that a group of the job has reserved, including spares."""
    asked, types = job.spec.resources, {labels["gpu_type"] for labels in held}
    if (asked.gpu_type and not types <= set(asked.gpu_type)) or any(not asked.node_labels.items() <= labels.items() for labels in held):
        raise Violation(f"a job gets the labels that it asks for: {job.id} holds {held}")
    if asked.gpus_per_node and len(types) > max(1, len(asked.gpu_type)):
        raise Violation(f"one GPU type at a time: {job.id} holds {held}")
    if asked.same_label and len({labels[asked.same_label] for labels in held}) > 1:
        raise Violation(f"one value of same_label at a time: {job.id} holds {held}")


def check_lost_steps(job: Job, incidents: Sequence[Incident], storage: Storage) -> None:
    counted, real = sum(incident.lost_steps or 0 for incident in incidents), storage.logs.lost_steps(job.id)
    if job.state is JobState.SUCCEEDED and counted > real:  # fewer is possible, because a job that needs more nodes has no incident
        raise Violation(f"no lost step counts twice: {counted}, but the log of {job.id} shows {real}")


def check_verdict(job: Job, attempts: list[Attempt], user_error: bool) -> None:
    """A final state must have a cause, and the infrastructure is none."""
    total = int(job.spec.command[1])
    if job.state is JobState.SUCCEEDED and job.best_step != total:
        raise Violation(f"succeeded means all steps: {job.best_step} of {total}")
    if job.state is JobState.CANCELLED and job.stop_cause is not StopCause.CANCEL:
        raise Violation("cancelled only when asked")
    if job.state is not JobState.FAILED:
        return
    crashes = [f for f in job.failures if f.cause in ("signal", "hang") and f.step == job.failures[-1].step]
    causes = {
        Reason.USER_ERROR: user_error,
        Reason.NON_FINITE: len(job.protection.rollbacks) >= 2,
        Reason.BUDGET_SPENT: (user_error and len(job.failures) >= 2) or (len(attempts) >= 2 and len(crashes) >= 4),
        Reason.RUN_TIMEOUT: job.spec.timeouts.run_hours is not None,
    }
    if not causes.get(Reason(job.reason), False):
        raise Violation(f"a verdict has a cause: {job.reason}: {job.message}")
