"""The loop for sweeps and studies: observe, decide, save, act.

It uses jobs from outside, so the reconciler never waits for it.

- Only the server that holds the lease runs passes, and a pass may crash anywhere.
- Reads from storage run in the background. One set's hanging storage does not hold up another.
- Studies conclude in the background too, because what their trials wrote decides how long that
  takes.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from concurrent import futures
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from keepstep.reasons import Reason
from orchestrator.adapters.db.store import SqlStore
from orchestrator.core.experiments.decision import (
    ExperimentDecision,
    ExperimentView,
    MemberScore,
    MemberStart,
)
from orchestrator.core.experiments.rule import decide_experiment
from orchestrator.core.experiments.sweep import has_result
from orchestrator.core.experiments.trials import ClusterReliability, TrialResult
from orchestrator.core.model.entities import AwaitedJob, Job, JobDependencies, JobEvent
from orchestrator.core.model.experiment_state import MemberStatus
from orchestrator.core.model.holds import find_hold
from orchestrator.core.model.projects import Project
from orchestrator.core.model.states import DesiredJobState, JobState
from orchestrator.core.nodes.records import DAY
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
from orchestrator.services.jobs.drills import DrillService
from orchestrator.services.jobs.results.costs import CostService
from orchestrator.services.jobs.results.measurements import MeasurementReader
from orchestrator.services.jobs.service import JobService
from orchestrator.services.jobs.start_from import find_newest_valid
from orchestrator.services.jobs.submission import new_job_id
from workers.system.background import BoundedExecutor, background_loop, start_thread

_log = logging.getLogger(__name__)
T = TypeVar("T")
# Between passes.
BUSY_S = 0.5
IDLE_S = 1.0
# How long a pass waits for a new read, and when the set says that it waits for storage.
READ_S = 0.05
SLOW_S = 30.0
READERS = 8  # per set
ReadKey = tuple[str, str]  # the job's id, and what is read
ExperimentUpdate = tuple[Job, ExperimentDecision]


class _BackgroundReads:
    """The reads of one set.

    A result stays as long as each pass asks for it. ``problem``: why one is missing.
    """

    def __init__(self) -> None:
        self._calls = BoundedExecutor(READERS)
        self._reads = dict[ReadKey, tuple[float, futures.Future[Any]]]()
        self._asked = set[ReadKey]()
        self.problem = ""

    def begin_pass(self) -> None:
        self._reads = {key: self._reads[key] for key in self._asked & self._reads.keys()}
        self._asked = set()
        self.problem = ""

    def get(self, key: ReadKey, read: Callable[[], T], *, once: bool = False) -> T | None:
        """Return the result, or None until it is there. ``once``: read again next time."""
        self._asked.add(key)
        if key not in self._reads:
            try:
                self._reads[key] = time.monotonic(), self._calls.begin(read)
            except TimeoutError:
                return None
            futures.wait([self._reads[key][1]], READ_S)
        began, call = self._reads[key]
        error = call.exception() if call.done() else None
        if error is not None or (not call.done() and time.monotonic() - began > SLOW_S):
            self.problem = (
                f"it waits for storage, to read the results of {key[0]}: {error or 'no answer'}"
            )
        if call.done() and (time.monotonic() - began > IDLE_S if error else once):
            del self._reads[key]
        return call.result() if call.done() and error is None else None


class _ConclusionRunner:
    """The decisions about studies whose trials have ended. Those of one user run one at a time."""

    def __init__(self) -> None:
        self._calls: dict[str, tuple[object, futures.Future[ExperimentUpdate]]] = {}
        self._user_locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    def keep_only(self, job_ids: Collection[str]) -> None:
        self._calls = {job_id: call for job_id, call in self._calls.items() if job_id in job_ids}

    def get(
        self, job: Job, inputs: object, conclude: Callable[[], ExperimentUpdate]
    ) -> ExperimentUpdate | None:
        """Return the decision for ``inputs``, or None until it is there.

        Only new inputs start a new call, even after an error.
        """
        lock = self._user_locks[job.user]

        def run() -> ExperimentUpdate:
            with lock:
                return conclude()

        used, call = self._calls.get(job.id, (None, None))
        if call is None or (call.done() and used != inputs):
            used = inputs
            call = start_thread(run)
            self._calls[job.id] = used, call
            futures.wait([call], READ_S)
        if used != inputs or not call.done():
            return None
        error = call.exception()
        if error:
            # Raising it again in each pass would grow its traceback.
            raise RuntimeError("the conclusion failed") from error
        return call.result()


class ExperimentLoop:
    """Runs the control loop for sweeps and studies.

    ``fence`` returns this server's fence, or None unless it leads.

    ``wake`` starts a pass of the reconciler.
    """

    def __init__(
        self,
        store: SqlStore,
        service: JobService,
        drills: DrillService,
        measurements: MeasurementReader,
        costs: CostService,
        clock: WallClock,
        fence: Callable[[], int | None],
        wake: threading.Event,
    ) -> None:
        self._store = store
        self._service = service
        self._measure = measurements
        self._costs = costs
        self._drills = drills
        self._clock = clock
        self._fence = fence
        self._wake = wake
        self._reads: dict[str, _BackgroundReads] = {}
        self._conclusions = _ConclusionRunner()
        self._stopping = threading.Event()
        self._due = threading.Event()
        self.errors = 0

    def running(self, wait_s: float) -> AbstractContextManager[None]:
        return background_loop("sets", self._run, self._stop, wait_s)

    def hurry(self) -> None:
        """Start the next pass early, because a member has ended and the next one may start."""
        self._due.set()

    def _stop(self) -> None:
        self._stopping.set()
        self._due.set()

    def once(self) -> bool:
        """Run one pass if this server leads.

        Return whether any set is active. Raises Unavailable, LeaseLost.
        """
        fence = self._fence()
        sets = [] if fence is None else self._store.sets.open()
        self._reads = {job.id: self._reads.get(job.id) or _BackgroundReads() for job in sets}
        self._conclusions.keep_only({job.id for job in sets})
        parents = self._store.sets.parents(sets)
        projects = self._store.projects.all() if sets else {}
        for job in sets:
            try:
                self._advance(job, parents, projects, fence or 0)
            except VersionConflictError:
                pass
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
            began = time.thread_time()
            busy = False
            try:
                busy = self.once()
            except (Unavailable, LeaseLost) as error:
                _log.warning(
                    "a pass over the sweeps and studies failed; retrying in %g s: %s", IDLE_S, error
                )
            except Exception:
                _log.exception(
                    "a pass over the sweeps and studies failed; retrying in %g s", IDLE_S
                )
            # The reconciler and the API share the interpreter.
            rest_s = 4 * (time.thread_time() - began)
            self._stopping.wait(rest_s)
            self._due.wait(max(0.0, (BUSY_S if busy else IDLE_S) - rest_s))
            self._due.clear()

    def _advance(
        self,
        job: Job,
        parents: Mapping[str, AwaitedJob],
        projects: Mapping[str, Project],
        fence: int,
    ) -> None:
        experiment = self._observe(job)
        now = self._clock.now()
        held = find_hold(job, {}, projects, now)
        decide_set = partial(decide_experiment, job, experiment, parents, held, now)
        inputs = (job.version, held, experiment.counts, set(experiment.trials), experiment.problem)
        concludes = experiment.trials and not experiment.active
        decision = self._conclusions.get(job, inputs, decide_set) if concludes else decide_set()
        if decision is None:
            return
        decided, moves = decision
        # They are about the result that people will use.
        if decided.state is JobState.SUCCEEDED and decided.results_id != job.id:
            moves.events[:0] = [
                _inherit_warning(job, event, now)
                for event in self._store.warnings([decided.results_id])[decided.results_id]
            ]
        if (
            decided != job
            or moves.members
            or moves.starts
            or moves.promotions
            or moves.cancels
            or moves.events
        ):
            new = [self._member(decided, start, now) for start in moves.starts]
            self._store.sets.save(decided, moves, new, fence)
            log_events(*moves.events, *(event for _, event in new))
            self._wake.set()
        self._act(moves)

    def _observe(self, job: Job) -> ExperimentView:
        sets = self._store.sets
        state = job.set_state
        reads = self._reads[job.id]
        assert state is not None
        reads.begin_pass()
        # First, so that it never shows an end that the members do not.
        experiment = ExperimentView(sets.counts(job.id))
        if state.ending is not None or job.desired is DesiredJobState.CANCEL or job.chain.awaits:
            return experiment
        experiment = replace(experiment, active=sets.members(job.id, MemberStatus.ACTIVE))
        experiment = (
            self._of_sweep(job, experiment, reads)
            if job.spec.sweep
            else self._of_study(job, experiment, reads)
        )
        return replace(experiment, problem=reads.problem)

    def _of_sweep(
        self, job: Job, experiment: ExperimentView, reads: _BackgroundReads
    ) -> ExperimentView:
        sweep = job.spec.sweep
        state = job.set_state
        sets = self._store.sets
        assert sweep is not None
        assert state is not None
        due = sets.members(job.id, MemberStatus.DUE, sweep.max_parallel)
        scores = dict[int, MemberScore]()
        for member, own in filter(has_result, experiment.active):
            if sweep.metric and own is not None:
                score = reads.get(
                    (own.id, str(own.stop_at)), partial(self._measure.score, own, sweep.metric.name)
                )
                scores |= {} if score is None else {member.number: score}
        is_idle = not (experiment.active or due) and state.started == state.total
        return replace(
            experiment, due=due, scores=scores, everyone=sets.everyone(job.id) if is_idle else ()
        )

    def _of_study(
        self, job: Job, experiment: ExperimentView, reads: _BackgroundReads
    ) -> ExperimentView:
        study = job.spec.study
        trials = dict[str, TrialResult]()
        assert study is not None
        for member, own in self._store.sets.members(job.id):
            if own is not None and own.state.final:
                found = reads.get((own.id, "all"), partial(self._measure.ended, own, study.metric))
                trials |= {} if found is None else {member.name: found}
            elif own is not None:
                read = partial(self._measure.curve, own, study.metric)
                curve = (
                    reads.get((own.id, "curve"), read, once=True)
                    if study.until is not None and own.step
                    else None
                )
                trials[member.name] = replace(self._measure.running(own), curve=curve or ())
        if experiment.active:
            return replace(experiment, trials=trials)
        now = self._clock.now()
        return replace(
            experiment,
            trials=trials,
            cluster=ClusterReliability(
                *self._store.ledger.failures(now - 30 * DAY, now), self._costs.currency
            ),
        )

    def _member(self, job: Job, start: MemberStart, now: float) -> tuple[Job, JobEvent]:
        old = start.follows
        origin = job.origin if start.spec.start_from or job.spec.sweep else None
        if old is not None:
            origin = (
                find_newest_valid(old, self._store.checkpoints(old.id, 200, None)[0]) or old.origin
            )
        chosen = tuple(name for name in job.chosen if name != "name") if job.spec.sweep else ()
        made = Job(
            new_job_id(),
            start.spec.name,
            start.spec,
            JobState.PENDING,
            str(Reason.SUBMITTED),
            "waiting for the scheduler",
            now,
            parent=old.id if old else None,
            origin=origin,
            project=job.project,
            user=job.user,
            chain=JobDependencies(winners=job.chain.winners),
            member_of=job.id,
            stop_at=start.stop_at,
            chosen=chosen,
        )
        where = (
            ""
            if origin is None
            else f"; starts from the checkpoint of step {origin.step} of {origin.source}"
        )
        return made, JobEvent(
            made.id, now, str(Reason.SUBMITTED), f"submitted by {job.kind} {job.id}{where}"
        )

    def _act(self, moves: ExperimentDecision) -> None:
        """The next pass repeats what the job's state has overtaken."""
        service = self._service
        for job_id, desired in moves.requests.items():
            with suppress(RefusedError, NotFoundError, ForbiddenError):
                if desired is DesiredJobState.CANCEL:
                    service.cancel(job_id, force=True)
                else:
                    (service.resume if desired is DesiredJobState.RUN else service.suspend)(job_id)
        for job_id, rank in moves.kills.items():
            with suppress(RefusedError, NotFoundError):
                self._drills.drill(job_id, "kill", rank)


def _inherit_warning(job: Job, warning: JobEvent, now: float) -> JobEvent:
    return JobEvent(
        job.id,
        now,
        warning.reason,
        f"in its best member, {warning.job_id}: {warning.message}",
        warning.source,
    )
