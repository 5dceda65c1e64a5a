"""The loop for sweeps and studies: observe, decide, save, act.

A "set" is a sweep or a study. Its members are ordinary jobs, and those of a study are its trials. A
rung is a step at which a sweep pauses its members to compare them. This loop only submits and
steers those jobs, as a user would, so the reconciler never waits for it.

- Only the server that holds the lease runs passes, and a pass may crash anywhere.
- Reads from storage run in the background. One set's hanging storage does not hold up another.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent import futures
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from keepstep.protocol.reasons import Reason
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.experiments.decision import (
    ExperimentDecision,
    ExperimentView,
    MemberScore,
    MemberStart,
)
from orchestrator.core.experiments.rule import decide_experiment
from orchestrator.core.experiments.sweep import has_result
from orchestrator.core.model.entities import AwaitedJob, Job, JobDependencies, JobEvent
from orchestrator.core.model.experiment_state import MemberStatus
from orchestrator.core.model.holds import find_hold
from orchestrator.core.model.projects import Project
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.errors import (
    ForbiddenError,
    LeaseLost,
    NotFoundError,
    RefusedError,
    Unavailable,
    VersionConflictError,
)
from orchestrator.ports import WallClock
from orchestrator.services.event_log import log_events
from orchestrator.services.jobs.results.measurements import MeasurementReader
from orchestrator.services.jobs.service import JobService
from orchestrator.services.jobs.start_from import find_newest_valid
from orchestrator.services.jobs.submission import new_job_id
from workers.system.background import BoundedExecutor, background_loop

_log = logging.getLogger(__name__)
T = TypeVar("T")
# Pauses between passes, with and without an active set.
BUSY_S = 0.5
IDLE_S = 1.0
# How long a pass waits for a new read, and when the set says that it waits for storage.
RESULT_WAIT_S = 0.05
SLOW_READ_S = 30.0
MAX_READERS = 8  # per set
REST_FACTOR = 4  # after a pass, the loop rests for this many times the CPU time that it used
CHECKPOINTS_SEARCHED = 200  # the newest ones of a retried member
ReadKey = tuple[str, str]  # the job's id, and what is read
ExperimentUpdate = tuple[Job, ExperimentDecision]


class _BackgroundReads:
    """Reads the results of one set's members from storage, without blocking the loop.

    A result stays cached as long as each pass asks for it. ``problem`` says why one is missing.
    """

    def __init__(self) -> None:
        self._calls = BoundedExecutor(MAX_READERS)
        self._reads = dict[ReadKey, tuple[float, futures.Future[Any]]]()
        self._requested_in_pass = set[ReadKey]()
        self.problem = ""

    def begin_pass(self) -> None:
        """Forget the reads that the previous pass did not ask for."""
        self._reads = {
            key: self._reads[key] for key in self._requested_in_pass & self._reads.keys()
        }
        self._requested_in_pass = set()
        self.problem = ""

    def get(self, key: ReadKey, read: Callable[[], T], *, once: bool = False) -> T | None:
        """Return the result of ``read``, or None while it runs or after it has failed.

        The first call for a ``key`` starts the read in a thread, and waits a moment, so that fast
        storage answers in the same pass. A slow or failed read sets ``self.problem``, which says
        why the set waits. With ``once``, the result is returned only once, and the next call reads
        again. That is for data that still changes.
        """
        self._requested_in_pass.add(key)
        if key not in self._reads:
            try:
                self._reads[key] = time.monotonic(), self._calls.begin(read)
            except TimeoutError:  # all readers are busy
                return None
            _, call = self._reads[key]
            futures.wait([call], RESULT_WAIT_S)
        began, call = self._reads[key]
        job_id, _ = key
        waiting_text = f"it waits for storage, to read the results of {job_id}"
        if not call.done():
            if time.monotonic() - began > SLOW_READ_S:
                self.problem = f"{waiting_text}: no answer"
            return None
        error = call.exception()
        if error is not None:
            self.problem = f"{waiting_text}: {error}"
            if time.monotonic() - began > IDLE_S:  # a failed read is repeated, but not at once
                del self._reads[key]
            return None
        if once:
            del self._reads[key]
        result: T = call.result()
        return result


class ExperimentLoop:
    """Runs the control loop for sweeps and studies.

    ``fence`` returns this server's fence, or None unless it leads.

    ``wake`` starts a pass of the reconciler.
    """

    def __init__(
        self,
        store: SqlStore,
        service: JobService,
        measurements: MeasurementReader,
        clock: WallClock,
        fence: Callable[[], int | None],
        wake: threading.Event,
    ) -> None:
        self._store = store
        self._service = service
        self._measurements = measurements
        self._clock = clock
        self._get_fence = fence
        self._wake = wake
        self._reads: dict[str, _BackgroundReads] = {}
        self._stopping = threading.Event()
        self._pass_due = threading.Event()
        self.errors = 0

    def running(self, wait_s: float) -> AbstractContextManager[None]:
        """Run the loop in a thread until the context ends. Then wait up to ``wait_s`` for it."""
        return background_loop("sets", self._run, self._stop, wait_s)

    def hurry(self) -> None:
        """Start the next pass early, because a member has ended and the next one may start."""
        self._pass_due.set()

    def _stop(self) -> None:
        self._stopping.set()
        self._pass_due.set()

    def once(self) -> bool:
        """Run one pass if this server leads.

        Return whether any set is active. Raises Unavailable, LeaseLost.
        """
        fence = self._get_fence()
        sets = [] if fence is None else self._store.sets.open()
        # Drop the background work of sets that have ended.
        self._reads = {job.id: self._reads.get(job.id) or _BackgroundReads() for job in sets}
        # The jobs that a set must wait for before it starts.
        parents = self._store.sets.parents(sets)
        projects = self._store.projects.all() if sets else {}
        for job in sets:
            try:
                # Without a fence there are no sets, so ``or 0`` only narrows the type.
                self._advance(job, parents, projects, fence or 0)
            except VersionConflictError:
                pass  # the set has just changed, so the next pass decides again
            except (Unavailable, LeaseLost):
                raise
            except Exception:
                self.errors += 1
                _log.exception(
                    "KeepStep cannot decide about this %s, and leaves it alone",
                    job.kind,
                    extra={"job": job.id},
                )
        return bool(sets)

    def _run(self) -> None:
        while not self._stopping.is_set():
            cpu_before_s = time.thread_time()
            has_active_sets = False
            try:
                has_active_sets = self.once()
            except (Unavailable, LeaseLost) as error:
                _log.warning(
                    "a pass over the sweeps and studies failed; retrying in %g s: %s", IDLE_S, error
                )
            except Exception:
                _log.exception(
                    "a pass over the sweeps and studies failed; retrying in %g s", IDLE_S
                )
            # The reconciler and the API share the interpreter, so rest in proportion to the CPU
            # time used. ``hurry`` can shorten only the second wait.
            rest_s = REST_FACTOR * (time.thread_time() - cpu_before_s)
            self._stopping.wait(rest_s)
            self._pass_due.wait(max(0.0, (BUSY_S if has_active_sets else IDLE_S) - rest_s))
            self._pass_due.clear()

    def _advance(
        self,
        job: Job,
        parents: Mapping[str, AwaitedJob],
        projects: Mapping[str, Project],
        fence: int,
    ) -> None:
        """Observe one sweep or study, decide about it, save the decision, and act on it."""
        experiment = self._observe(job)
        now = self._clock.now()
        # Why KeepStep must keep the set suspended, such as a reached cost limit, or None.
        hold = find_hold(job, {}, projects, now)
        updated_job, decision = decide_experiment(job, experiment, parents, hold, now)
        # For a sweep with a best member, this is that member's id. Otherwise it is the set's own.
        best_id = updated_job.results_id
        if updated_job.state is JobState.SUCCEEDED and best_id != job.id:
            # People will use the best member's result, so the set shows that member's warnings.
            warnings = self._store.warnings([best_id])[best_id]
            decision.events[:0] = [_inherit_warning(job, event, now) for event in warnings]
        has_changes = (
            updated_job != job
            or decision.members
            or decision.starts
            or decision.promotions
            or decision.cancels_members
            or decision.events
        )
        if has_changes:
            new_members = [self._build_member(updated_job, start, now) for start in decision.starts]
            self._store.sets.save(updated_job, decision, new_members, fence)
            log_events(*decision.events, *(event for _, event in new_members))
            self._wake.set()
        self._act(decision)

    def _observe(self, job: Job) -> ExperimentView:
        """Collect what the rules need to know about the members of a sweep or study."""
        sets = self._store.sets
        state = job.set_state
        reads = self._reads[job.id]
        assert state is not None
        reads.begin_pass()
        # Read the counts before the members, so they never show an end that the members lack.
        experiment = ExperimentView(sets.counts(job.id))
        if state.ending is not None or job.desired is DesiredJobState.CANCEL or job.chain.awaits:
            return experiment  # it is ending or waits for other jobs, so the counts are enough
        experiment = replace(experiment, active=sets.members(job.id, MemberStatus.ACTIVE))
        if job.spec.sweep:
            experiment = self._observe_sweep(job, experiment, reads)
        return replace(experiment, problem=reads.problem)

    def _observe_sweep(
        self, job: Job, experiment: ExperimentView, reads: _BackgroundReads
    ) -> ExperimentView:
        """Add the members that are due to start, and the scores of those that have a result."""
        sweep = job.spec.sweep
        state = job.set_state
        sets = self._store.sets
        assert sweep is not None
        assert state is not None
        due = sets.members(job.id, MemberStatus.DUE, sweep.max_parallel)
        scores = dict[int, MemberScore]()
        for member, member_job in filter(has_result, experiment.active):
            if sweep.metric and member_job is not None:
                score = reads.get(
                    # ``stop_at`` is the step of its rung, so each rung gets a new read.
                    (member_job.id, str(member_job.stop_at)),
                    partial(self._measurements.read_score, member_job, sweep.metric.name),
                )
                if score is not None:
                    scores[member.number] = score
        # All members have finished the rung. Only now does the rule need the whole list.
        is_idle = not (experiment.active or due) and state.started == state.total
        return replace(
            experiment,
            due=due,
            scores=scores,
            all_members=sets.list_all_members(job.id) if is_idle else (),
        )

    def _build_member(self, job: Job, start: MemberStart, now: float) -> tuple[Job, JobEvent]:
        """Return a new, unsaved job for a member of the set ``job``, and its first event."""
        # In the retry of a set, a member continues from its job in the original set. Other members
        # start from the set's checkpoint: always in a sweep, and in a study if the trial asks for
        # it.
        retried_job = start.follows
        origin = None  # the checkpoint that the member starts from
        if retried_job is not None:
            checkpoints, _ = self._store.checkpoints(retried_job.id, CHECKPOINTS_SEARCHED, None)
            # If that job has no valid checkpoint, start from where it started.
            origin = find_newest_valid(retried_job, checkpoints) or retried_job.origin
        elif start.spec.start_from or job.spec.sweep:
            origin = job.origin
        # The fields that the server chose for a sweep hold for its members too, except the name.
        chosen = tuple(name for name in job.chosen if name != "name") if job.spec.sweep else ()
        member_job = Job(
            id=new_job_id(),
            name=start.spec.name,
            spec=start.spec,
            state=JobState.PENDING,
            reason=str(Reason.SUBMITTED),
            message="waiting for the scheduler",
            created_at=now,
            parent=retried_job.id if retried_job else None,
            origin=origin,
            first_job_id=retried_job.pass_on_seed(start.spec, origin) if retried_job else None,
            project=job.project,
            user=job.user,
            # An input that names an earlier sweep comes from that sweep's best member, its winner.
            chain=JobDependencies(winners=job.chain.winners),
            member_of=job.id,
            stop_at=start.stop_at,
            chosen=chosen,
        )
        message = f"submitted by {job.kind} {job.id}"
        if origin is not None:
            message += f"; starts from the checkpoint of step {origin.step} of {origin.source}"
        return member_job, JobEvent(member_job.id, now, str(Reason.SUBMITTED), message)

    def _act(self, decision: ExperimentDecision) -> None:
        """Cancel, resume or suspend members, and kill ranks, as a saved decision says.

        A member whose state has changed meanwhile may refuse. The next pass then decides again.
        """
        service = self._service
        for job_id, desired in decision.requests.items():
            with suppress(RefusedError, NotFoundError, ForbiddenError):
                if desired is DesiredJobState.CANCEL:
                    # Only studies ask for this, to stop a trial at once and without a final
                    # checkpoint.
                    service.cancel(job_id, force=True)
                elif desired is DesiredJobState.RUN:
                    service.resume(job_id)
                else:
                    service.suspend(job_id)


def _inherit_warning(job: Job, warning: JobEvent, now: float) -> JobEvent:
    """Return a warning of the best member as an event of its set, ``job``."""
    return JobEvent(
        job.id,
        now,
        warning.reason,
        f"in its best member, {warning.job_id}: {warning.message}",
        warning.source,
    )
