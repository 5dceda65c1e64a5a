"""The control loop: observe, decide, save, act.

- Actions start only after their decision is saved. If a job changed meanwhile, its decision is
  dropped and made again.
- Actions start only while this server holds the lease, and every call carries its fence.
- Actions run in threads, are idempotent and may fail. A group never has two at the same time.
- One bad job or slow call does not hold up the others.
- A pass may crash anywhere. The next one continues from the saved and observed state.

Its Prometheus counters live in memory, so deleting a job does not lower them.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial

from prometheus_client import CollectorRegistry, Counter, Histogram, disable_created_metrics

from orchestrator.clock import WallClock
from orchestrator.cluster.backends import GroupBackend, NodeBackend
from orchestrator.costs.service import CostPass
from orchestrator.database.leases import ServerLease
from orchestrator.errors import LeaseLost, Locked, Unavailable, VersionConflictError
from orchestrator.event_log import log_events
from orchestrator.jobs.model.actions import (
    AssignGroup,
    CreateGroup,
    JobUpdate,
    ReconcilePlan,
    ReconcilerAction,
    RemoveGroup,
)
from orchestrator.jobs.model.entities import ClusterView, Job
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.rules.lifecycle.report_validation import refuse_report
from orchestrator.jobs.rules.plan import plan_jobs
from orchestrator.jobs.service.observer import AttemptKey, ClusterObserver
from orchestrator.jobs.service.secrets import JobSecrets
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.service.node_pass import NodePass
from orchestrator.scheduling.model import SchedulerConfig
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import FailureClass, Incident
from workers.policy.model.causes import PUBLIC_CAUSES, publish_cause

_log = logging.getLogger(__name__)

# Upper bounds of the buckets, in seconds.
RECOVERY_S = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
WAIT_S = (1.0, 5.0, 15.0, 60.0, 300.0, 900.0, 3600.0, 14400.0, 86400.0, 604800.0)
disable_created_metrics()  # type: ignore[no-untyped-call]  # they would double the series


class JobCounters:
    """Counts waits, failures and recoveries from the Unix time ``since`` on, without drills."""

    def __init__(self, since: float) -> None:
        self._since = since
        # By job id. A job's reports repeat its newest incidents.
        self._counted: dict[str, set[tuple[tuple[int, int, int], str]]] = {}
        self.registry = CollectorRegistry()
        self._queue_wait = Histogram(
            "keepstep_queue_wait_seconds",
            "Time from submit to the first placement.",
            buckets=WAIT_S,
            registry=self.registry,
        )
        self._start = Histogram(
            "keepstep_start_seconds",
            "Time from submit to the first step.",
            buckets=WAIT_S,
            registry=self.registry,
        )
        self._recovery = Histogram(
            "keepstep_recovery_seconds",
            "Time from a failure to the next new step, or to the restart of a job without steps.",
            ["cause"],
            buckets=RECOVERY_S,
            registry=self.registry,
        )
        self._lost_steps = Counter(
            "keepstep_lost_steps",
            "Steps repeated after failures.",
            ["cause"],
            registry=self.registry,
        )
        self._failures = Counter(
            "keepstep_failures", "Failures of jobs.", ["cause", "class"], registry=self.registry
        )
        # Start each series at zero, or ``increase()`` would miss its first failure.
        for cause in PUBLIC_CAUSES:
            self._recovery.labels(cause)
            self._lost_steps.labels(cause)
            for failure_class in FailureClass:
                self._failures.labels(cause, failure_class)

    def count(self, before: Job, update: JobUpdate) -> None:
        """Count what a saved update has changed about a job."""
        job = update.job
        if update.attempt and not before.attempt:
            self._queue_wait.observe(update.attempt.created_at - job.created_at)
        if job.started_at is not None and before.started_at is None:
            self._start.observe(job.started_at - job.created_at)
        for incident in update.incidents:
            cause = publish_cause(incident.cause)
            if self._is_news(incident, "failure", incident.at):
                self._failures.labels(cause, incident.kind).inc()
            if self._is_news(incident, "recovery", incident.recovered_at):
                self._recovery.labels(cause).observe(incident.recovery_seconds or 0.0)
                self._lost_steps.labels(cause).inc(max(0, incident.lost_steps or 0))
        if update.attempt and update.attempt.state is AttemptState.ENDED and job.state.final:
            self._counted.pop(job.id, None)

    def _is_news(self, incident: Incident, what: str, at: float | None) -> bool:
        counted = self._counted.setdefault(incident.job_id, set())
        if incident.drill or at is None or at < self._since or (incident.key, what) in counted:
            return False
        counted.add((incident.key, what))
        return True


UserAssigner = Callable[[GroupSpec], GroupSpec]  # adds the Unix user of the job's project
TaskSubmitter = Callable[[Callable[[], bool]], "Future[bool]"]


class ActionExecutor:
    """Runs actions in threads, and collects their results for the next pass.

    ``require`` returns the lease's fence or raises LeaseLost. ``submit`` is a thread pool's.

    After a group is removed, ``settle`` gets its job's id, to update the job's list of checkpoints.
    Then ``wake`` is set, because another job may wait for the nodes. ``with_user`` adds the job's
    Unix user to a spec.
    """

    def __init__(
        self,
        groups: GroupBackend,
        require: Callable[[], int],
        submit: TaskSubmitter,
        wake: threading.Event,
        secrets: JobSecrets,
        settle: Callable[[str], None],
        with_user: UserAssigner,
    ) -> None:
        self._groups = groups
        self._require_fence = require
        self._submit = submit
        self._wake = wake
        self._secrets = secrets
        self._settle_job = settle
        self._with_user = with_user
        self._running: dict[AttemptKey, tuple[ReconcilerAction, Future[bool]]] = {}
        self.errors = 0

    def start(self, actions: Iterable[ReconcilerAction]) -> None:
        """Start the actions, except for groups that still have a running one."""
        for action in actions:
            key = _get_attempt_key(action)
            if key not in self._running:
                future = self._submit(partial(self._execute, action))
                self._running[key] = (action, future)
                if isinstance(action, RemoveGroup):
                    future.add_done_callback(self._wake_if_removed)

    def collect(self) -> tuple[frozenset[AttemptKey], dict[AttemptKey, str]]:
        """Return the groups removed since the last call, and why other removals failed.

        Forget all finished actions, so that their groups can get new ones. Only removals have a
        result for the next pass. It sees the effect of other actions when it observes the groups.
        """
        removed: set[AttemptKey] = set()
        problems: dict[AttemptKey, str] = {}
        for key, (action, future) in list(self._running.items()):
            if not future.done():
                continue
            del self._running[key]
            problem = self._explain_failure(action, future)
            if not isinstance(action, RemoveGroup):
                continue
            if problem is None:
                removed.add(key)
            else:
                problems[key] = problem
        return frozenset(removed), problems

    def _explain_failure(self, action: ReconcilerAction, future: Future[bool]) -> str | None:
        """Return in one line why a finished action must be repeated, or None if it succeeded.

        Log the error, if it raised one.
        """
        error = future.exception()
        if error is None:
            return None if future.result() else "Ray still lists its actors or its placement group"
        action_name = type(action).__name__
        job_id, attempt = _get_attempt_key(action)
        log_fields = {"job": job_id, "attempt": attempt}
        # An outage, a lost lease and secrets that cannot be decrypted are no bugs. So they get no
        # traceback, and do not count as errors.
        if isinstance(error, Unavailable | LeaseLost | Locked):
            _log.warning("%s: %s; KeepStep tries again", action_name, error, extra=log_fields)
            return str(error)
        self.errors += 1
        _log.error("%s failed; KeepStep tries again", action_name, exc_info=error, extra=log_fields)
        return f"{type(error).__name__}: {error}".splitlines()[0]

    def _execute(self, action: ReconcilerAction) -> bool:
        """Carry out an action. Return False if it is not complete."""
        # The lease may have ended while the action waited for a thread.
        fence = self._require_fence()
        match action:
            case CreateGroup(spec, own_names, project_names):
                self._groups.create(
                    self._with_user(spec),
                    self._secrets.decrypt_for_group(spec.job_id, own_names, project_names),
                    fence,
                )
            case AssignGroup(spec, assignment, own_names, project_names):
                secrets = self._secrets.decrypt_for_group(spec.job_id, own_names, project_names)
                self._groups.assign(spec, assignment, secrets, fence)
            case RemoveGroup(job_id, attempt):
                if not self._groups.remove(job_id, attempt, fence):
                    return False
                self._settle_job(job_id)
        return True

    def _wake_if_removed(self, future: Future[bool]) -> None:
        if not future.cancelled() and future.exception() is None and future.result():
            self._wake.set()


def _get_attempt_key(action: ReconcilerAction) -> AttemptKey:
    target = action if isinstance(action, RemoveGroup) else action.spec
    return target.job_id, target.attempt


# Pauses between passes
SOON_S = 0.02  # a job changed its state
UNSETTLED_S = 0.25  # a group is starting, recovering or ending
WAITING_S = 1.0  # a job waits for its start
SETTLED_S = 2.0  # all groups train, or only the health of nodes is watched; news ends the pause
MANY_JOBS = 500  # with more, a pass each second would cost too much, so they wait SETTLED_S
IDLE_S = 5.0  # no groups
RETRY_S = 1.0  # the pass failed
# For actions; half of the parallel calls to Ray, so that observing always has free slots.
ACTION_THREADS = 16


@dataclass(frozen=True)
class ReconcilerStats:
    """Statistics of a reconciler since its start.

    ``refused``: passes that failed because the database did not respond.
    """

    passes: int
    seconds: float
    refused: int
    errors: int
    jobs: JobCounters


class Reconciler:
    """Runs the passes of the control loop. Setting ``wake`` starts the next one at once."""

    def __init__(
        self,
        store: SqlStore,
        groups: GroupBackend,
        nodes: NodeBackend,
        clock: WallClock,
        layout: StorageLayout,
        wake: threading.Event,
        lease: ServerLease,
        secrets: JobSecrets,
        settle: Callable[[str], None],
        submit: TaskSubmitter | None = None,
        *,
        ranks_may_outlive_ray: bool = False,
        monotonic: Callable[[], float] = time.monotonic,
        node_pass: NodePass | None = None,
        config: SchedulerConfig | None = None,
        with_user: UserAssigner = lambda spec: spec,
        find_blocked: Callable[[], dict[str, str]] = dict,
        cost_pass: CostPass | None = None,
    ) -> None:
        """Assemble the loop. It runs only after ``start``.

        - ``settle`` gets a job's id after its group is removed, to update its list of checkpoints.
        - ``submit`` runs an action in a thread. By default, our own thread pool does that.
        - ``ranks_may_outlive_ray``: ranks may keep running after their node has lost Ray.
        - ``with_user`` adds the job's Unix user to a spec.
        - ``find_blocked`` returns by project why its jobs cannot run as their Unix user.
        - ``node_pass`` and ``cost_pass`` are parts of a pass. None skips one.
        """
        self._store = store
        self._clock = clock
        self._layout = layout
        self._wake = wake
        self._lease = lease
        self._pool = ThreadPoolExecutor(ACTION_THREADS, "keepstep-do")
        self._observer = ClusterObserver(
            store,
            groups,
            nodes,
            secrets,
            config or SchedulerConfig(),
            clock,
            layout.folder_of,
            ranks_may_outlive_ray=ranks_may_outlive_ray,
            monotonic=monotonic,
            find_blocked=find_blocked,
        )
        self._executor = ActionExecutor(
            groups, lease.require, submit or self._pool.submit, wake, secrets, settle, with_user
        )
        self._node_pass = node_pass
        self._cost_pass = cost_pass
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()
        self._errors = 0
        # Jobs for which the last pass could not make or save a decision.
        self._failed_job_ids: set[str] = set()
        self._counters = JobCounters(since=clock.now())
        self._passes = 0
        self._pass_seconds = 0.0
        self._refused_passes = 0
        # Unix seconds at which the last complete pass had saved its decisions.
        self.last_pass_at: float | None = None

    @property
    def errors(self) -> int:
        """Number of unexpected errors since the start."""
        return self._errors + self._executor.errors

    @property
    def work(self) -> ReconcilerStats:
        return ReconcilerStats(
            self._passes,
            self._pass_seconds,
            self._refused_passes,
            self.errors,
            self._counters,
        )

    def start(self) -> None:
        """Run passes in a thread until ``stop``."""
        self._thread = threading.Thread(target=self._run, name="keepstep-reconciler", daemon=True)
        self._thread.start()

    def stop(self, timeout_s: float = 30.0) -> None:
        """Stop after the current pass. Jobs continue."""
        self._stopping.set()
        self._wake.set()
        if self._thread is not None:
            self._thread.join(timeout_s)
        self._pool.shutdown(wait=False, cancel_futures=True)

    def once(self) -> float:
        """Run one pass, and return the pause until the next one in seconds.

        Raises Unavailable if the database does not respond.
        """
        began = time.perf_counter()
        try:
            pause_s = self._run_pass(self._lease.require())
        except LeaseLost as error:
            self._lease.give_up(error)
            return IDLE_S
        self._passes += 1
        self._pass_seconds += time.perf_counter() - began
        return pause_s

    def _run_pass(self, fence: int) -> float:
        """Observe, decide, save and act once. Return the pause until the next pass in seconds."""
        # Observe. Removals from earlier passes run in threads, and report here.
        removed_groups, removal_problems = self._executor.collect()
        cluster = self._observer.observe(fence, removed_groups, removal_problems)
        cluster = self._judge_nodes(self._without_failed_reports(cluster), fence)
        now = self._clock.now()
        cluster = self._judge_costs(cluster, fence, now)
        # Decide.
        plan = plan_jobs(cluster, now, self._layout)
        # A job is "broken" if deciding about it raised an error. The next pass ignores the report
        # of its group, which may be the cause. If this pass has ignored the report already, then
        # the cause lies elsewhere, so the next pass uses the report again.
        self._failed_job_ids = plan.broken.keys() - self._failed_job_ids
        for job_id, error in plan.broken.items():
            self._errors += 1
            _log.error("%s", error, extra={"job": job_id})
        # Save, then act. Stray groups have no live attempt, so their removal needs nothing saved.
        saved_updates, conflicts = self._save(plan, fence)
        self.last_pass_at = self._clock.now()
        actions = [action for update in saved_updates for action in update.actions]
        self._executor.start([*actions, *plan.stray_removals])
        jobs_before = {job.id: job for job in cluster.jobs}
        for update in saved_updates:
            if update.changed:
                self._counters.count(jobs_before[update.job.id], update)
        # After a change of state or a dropped decision, there is probably more to do at once.
        if conflicts or any(
            _has_state_changed(update, jobs_before[update.job.id], cluster)
            for update in saved_updates
        ):
            return SOON_S
        longest_pause_s = IDLE_S if self._node_pass is None else SETTLED_S
        return min(_choose_pause_s(plan, cluster, now), longest_pause_s)

    def _without_failed_reports(self, cluster: ClusterView) -> ClusterView:
        """Ignore the reports of jobs for which the last pass could not make or save a decision.

        A report that the server cannot process would otherwise fail each pass. It would block the
        job's cancel, its limits and its billing.
        """
        problem = "the server could not process it, and its log says why"
        refused = {
            (job_id, attempt): refuse_report(view, problem)
            for (job_id, attempt), view in cluster.groups.items()
            if job_id in self._failed_job_ids
        }
        return replace(cluster, groups=cluster.groups | refused)

    def _judge_nodes(self, cluster: ClusterView, fence: int) -> ClusterView:
        """Apply the node rules. If they fail, jobs go on with the saved cordons."""
        if self._node_pass is None:
            return cluster
        try:
            return self._node_pass.run(cluster, fence)
        except VersionConflictError:
            self._wake.set()  # someone has just changed a node, so decide again at once
        except Unavailable, LeaseLost:
            raise
        except Exception:
            self._errors += 1
            _log.exception("KeepStep cannot decide about the nodes and leaves them as they are")
        return apply_cordons(cluster, self._store.nodes.records(), self._clock.now())

    def _judge_costs(self, cluster: ClusterView, fence: int, now: float) -> ClusterView:
        """Check the cost limits. If that fails, jobs go on with the limits as they are saved."""
        try:
            return cluster if self._cost_pass is None else self._cost_pass.run(cluster, fence, now)
        except Unavailable, LeaseLost:
            raise
        except Exception:
            self._errors += 1
            _log.exception("KeepStep cannot check the cost limits")
            return cluster

    def _save(self, plan: ReconcilePlan, fence: int) -> tuple[list[JobUpdate], int]:
        """Save the decisions. Return those whose actions may start, and the number of conflicts.

        A conflict means that the job has changed since it was read, so its decision is dropped.
        Updates that only change why a job waits are saved together at the end.
        """
        saved_updates = []
        conflicts = 0
        for update in plan.updates:
            try:
                if update.changed and not update.explanation_only:
                    self._store.save_update(update, fence)
                    log_events(*update.events)
                saved_updates.append(update)
            except VersionConflictError:
                conflicts += 1
            except Unavailable, LeaseLost:
                raise
            except Exception:
                self._errors += 1
                self._failed_job_ids.add(update.job.id)  # the next pass ignores its report
                _log.exception(
                    "a decision about this job cannot be saved; the next pass tries again",
                    extra={"job": update.job.id},
                )
        # One transaction for all, because the whole queue may have a new reason to wait.
        self._store.save_explanations(
            [update.job for update in saved_updates if update.explanation_only], fence
        )
        return saved_updates, conflicts

    def _run(self) -> None:
        while not self._stopping.is_set():
            self._wake.clear()
            cpu_before_s = time.thread_time()
            try:
                pause_s = self.once()
            except Unavailable as error:
                self._refused_passes += 1
                _log.warning("a reconciler pass failed; retrying in %g s: %s", RETRY_S, error)
                pause_s = RETRY_S
            except Exception:
                self._errors += 1
                _log.exception("a reconciler pass failed; retrying in %g s", RETRY_S)
                pause_s = RETRY_S
            # Pause at least as long as the pass computed, even if woken: API requests share the
            # interpreter.
            if self._stopping.wait(min(time.thread_time() - cpu_before_s, WAITING_S)):
                return
            self._wake.wait(pause_s)


def _has_state_changed(update: JobUpdate, before: Job, cluster: ClusterView) -> bool:
    """Return whether a state changed, so that the next pass should follow at once."""
    if not update.changed:
        return False
    if before.state is not update.job.state:
        return True
    old = cluster.attempts.get(update.job.id)
    return update.attempt is not None and (old is None or old.state is not update.attempt.state)


def _choose_pause_s(plan: ReconcilePlan, cluster: ClusterView, now: float) -> float:
    """Return the pause until the next pass. It is short while groups start, recover or end."""
    live_updates = [
        update
        for update in plan.updates
        if update.attempt is not None and update.attempt.state is not AttemptState.ENDED
    ]
    are_all_training = all(
        update.job.state is JobState.RUNNING
        and update.attempt
        and update.attempt.state is AttemptState.ACTIVE
        for update in live_updates
    )
    if not live_updates:
        pause_s = IDLE_S
    elif are_all_training:
        pause_s = SETTLED_S
    else:
        pause_s = UNSETTLED_S
    if any(job.state is JobState.PENDING for job in cluster.jobs):
        pause_s = min(pause_s, SETTLED_S if len(cluster.jobs) > MANY_JOBS else WAITING_S)
    # The rules may have a deadline of their own, such as the end of a backoff.
    if plan.look_again_at is None:
        return pause_s
    return max(SOON_S, min(pause_s, plan.look_again_at - now))
