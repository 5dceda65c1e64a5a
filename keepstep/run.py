"""The training API: ``keepstep.start``, ``run.restore``, ``run.step`` and ``run.should_stop``.

- Steps count from 1, across restarts. A snapshot holds the state right after a finished step.
- Each ``restore`` begins a stage with its own state and steps. See ``keepstep.rank.stages``.
- A snapshot that fails never ends training. State that cannot be saved raises an error at the first
  snapshot.
- Without KeepStep's launcher, the same script runs alone and leaves no files behind.

``Run`` has only what scripts use. Everything else is in ``keepstep.rank.session``.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import AbstractContextManager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NoReturn

from keepstep.common.exit_status import failure_callbacks
from keepstep.common.protection_reports import STEP_COUNTER_MODULE
from keepstep.common.training_exit import watch_training
from keepstep.common.user_code import adopt_calling_package
from keepstep.compat import call_after_fork
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.frameworks.data_positions import PREFETCHING
from keepstep.frameworks.registry import framework_of_strategy, load_adapter_class
from keepstep.frameworks.trials import find_fp32_problem, prepare_comparison, switches
from keepstep.frameworks.versions import find_untested_libraries
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.report import RankPhase
from keepstep.protocol.roles import is_serving_role
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.claim import RIVAL, claim_rank
from keepstep.rank.concurrent_trainings import mark_secondary_training
from keepstep.rank.session import RankSession
from keepstep.rank.step_down import step_down
from keepstep.reasons import EventReason
from keepstep.state.parts import is_new_state
from keepstep.state.tree import StateError

_RESERVED_PART_NAMES = ("step", "source")


class Run:
    """This process's rank in the job. Create it with ``keepstep.start``.

    ``rank``, ``world_size`` and ``local_rank`` have the same meaning as in torchrun. ``device`` is
    a torch.device or None. ``strategy`` is a tf.distribute strategy or None.

    In a job, this loop resumes from its newest snapshot after a restart:

    >>> import numpy as np
    >>> import keepstep
    >>> run = keepstep.start()
    >>> weights = run.restore(weights=np.zeros(2)).weights
    >>> while run.steps < 3 and not run.should_stop:
    ...     error = weights - [8.0, 16.0]
    ...     weights = weights - 0.5 * error
    ...     run.step(weights=weights, loss=np.mean(error**2))
    >>> run.steps, weights.tolist()
    (3, [7.0, 14.0])
    """

    def __init__(self, config: RankConfig, framework: FrameworkAdapter) -> None:
        position = config.position
        self.rank = position.rank
        self.world_size = position.world_size
        self.local_rank = position.local_rank
        self.device = framework.device
        self.strategy = framework.strategy
        self._session = RankSession(config, framework)
        self._step_seconds = 0.0

    @property
    def steps(self) -> int:
        """The finished steps of this stage, including those before a restart.

        Before ``restore``, the step that it will load.
        """
        stage = self._session.stage
        # ``restore`` has not run yet. Remember the question, because the script may now build its
        # parts with settings that depend on the step.
        if stage.steps_of_other_stages is None:
            stage.script_read_steps_early = True
        return stage.steps

    @property
    def job_steps(self) -> int:
        """The finished steps of all stages."""
        return self._session.stage.job_steps

    @property
    def should_stop(self) -> bool:
        """True if the job is being stopped: leave the training loop.

        All ranks see it after the same step.
        """
        stop = self._session.stop
        stage = self._session.stage
        # Train on past the last step of an epoch, because a restart from there would skip the
        # script's work between epochs.
        is_delayed = stage.data.epoch_ends.delays_stop()
        # Once this property has returned True, the delay no longer applies. A script that leaves
        # its loop only between epochs must still see the stop there.
        if is_delayed and not stop.is_seen_by_script:
            return False
        # Never stop inside an accumulation window, because a snapshot holds no gradients.
        return stop.requested and not stage.window.steps and stop.is_due(stage.job_steps)

    @property
    def force_fp32(self) -> bool:
        """True in the fp32 run of ``keepstep study precision``."""
        return False

    def restore(self, *, elastic: bool = False, **parts: Any) -> SimpleNamespace:
        """Restore the newest valid state into the parts, bit for bit, and save them from now on.

        A part can be any object with ``state_dict`` and ``load_state_dict``, a Keras model, a
        random generator, or a tree of arrays. Use the returned tree, and pass the new one to each
        ``step``, unless you only change it in place. Call ``restore`` after creating everything and
        before the first step. Calling it again begins the next stage, with its own state and steps.
        With ``elastic=True``, the job may resume with a different number of ranks.

        Returns an object with ``step`` (0 if nothing was restored), ``source`` and one attribute
        per part. Raises StateError.
        """
        # Treat the caller as the user's code, even if it is an installed package.
        adopt_calling_package()
        session = self._session
        # A second call before any step, with none of the same names, looks like an attempt to add
        # parts. It would begin another stage instead.
        has_just_restored = session.stage.restored and not self.steps
        if has_just_restored and parts.keys().isdisjoint(session.stage.parts):
            raise StateError(
                "restore: called twice before the first step. Pass all parts in one call"
            )
        if session.stage.stepped and not session.stage.restored:
            raise StateError(
                f"restore: called after step {self.steps}. Call it before the first step"
            )
        if not isinstance(elastic, bool):
            raise StateError(
                "restore: `elastic` is an option and takes True or False. "
                "Choose another name for this part"
            )
        reserved_names = sorted(set(parts) & set(_RESERVED_PART_NAMES))
        if reserved_names:
            raise StateError(
                f"restore: a part cannot be named {reserved_names[0]!r}, "
                "because the result uses that name. Choose another name"
            )
        _warn_about_versions(session.config)  # DeepSpeed starts after keepstep.start()
        source = session.begin_stage(parts, elastic)
        return SimpleNamespace(step=self.steps, source=str(source), **session.stage.parts)

    def step(self, **values: Any) -> None:
        """Mark a step as finished.

        Call it last in the loop: a restart resumes right after it and may skip work that comes
        later.

        ``values`` are metrics (numbers or one-element tensors), or new trees for parts passed to
        ``restore``. Raises StateError naming the path of a value that cannot be saved, or if no
        snapshot fits into memory. Raises ValueError for a metric that is not a number.
        """
        session = self._session
        stage = session.stage
        snapshots = session.snapshots
        reporter = session.reporter
        new_parts = stage.take_parts(values)  # from here on, ``values`` has only metrics
        # The automatic snapshot interval depends on how long a step takes.
        if stage.last_step_ended_at is not None:
            self._step_seconds = time.perf_counter() - stage.last_step_ended_at
            snapshots.interval.observe_step(self._step_seconds)
        is_first = not stage.stepped
        if is_first:
            session.first_step()
        stage.count_step(new_parts)
        if is_first:
            session.release_staged()  # frees the restored checkpoint in shared memory
        snapshots.agree_on_interval()
        # After SIGTERM, the ranks agree on a last step. ``backlog_s`` is the device's time per
        # step that the host did not see.
        if session.stop.requested:
            session.agreement.agree_on_stop(
                stage.job_steps, self._step_seconds + snapshots.interval.backlog_s
            )
        if reporter.status_page:  # there is none outside a job
            snapshots.verifier.step_finished(values, self._step_seconds)
            # Even without metrics, the first step marks where the history continues.
            publishes_metrics = values or is_first
            metrics = self._add_stage_metric(values) if publishes_metrics else None
            reporter.step_finished(stage.job_steps, metrics)
        snapshots.take_if_due()
        # Warn about state that changes, but that the script has not passed to ``restore``.
        if stage.unsaved_state_watch:
            stage.unsaved_state_watch.check_step(stage.parts)
        # To move the job, the agent names a step after which the rank saves its state and waits.
        if reporter.status_page and 0 < reporter.status_page.pause_request <= stage.job_steps:
            session.pause()
        if reporter.tracer:
            reporter.tracer.step_finished()
        stage.last_step_ended_at = time.perf_counter()

    def phase(self, name: str) -> AbstractContextManager[None]:
        """Announce long work between steps, so that KeepStep does not take it for a hang.

        Write ``with run.phase("eval"):``. Other phases are "compile", "save" and "restore". A phase
        begins by waiting for a snapshot that is still being copied.
        """
        self._session.snapshots.background.before_change()  # an evaluation may swap the weights
        return self._session.reporter.phase(name)

    def _add_stage_metric(self, metrics: dict[str, Any]) -> dict[str, Any]:
        number = self._session.stages.number
        return metrics if number == 1 else {"stage": number} | metrics


class TrialRun(Run):
    """The ``Run`` of a study's trial.

    It logs fingerprints, pauses where the trial is to be disturbed, and ends the script after the
    trial's last step.
    """

    def __init__(self, config: RankConfig, framework: FrameworkAdapter, may_seed: bool) -> None:
        super().__init__(config, framework)
        trial = config.trial
        assert trial is not None
        self._trial = trial
        self._checks_fp32 = trial.fp32 and self.rank == 0
        generation = config.position.generation
        self._pause_after = trial.pauses[generation] if generation < len(trial.pauses) else None
        self._has_paused = False
        # Seed the random generators and set the precision, so that trials can be compared. Skip
        # that in a trial with fingerprints, which tests whether the script resumes exactly: a real
        # job gets no seed at this point.
        if not trial.fingerprints:
            prepare_comparison(trial, may_seed)

    @property
    def force_fp32(self) -> bool:
        switches.add("script")  # note that the script has asked, so it may switch by itself
        return self._trial.fp32

    def step(self, **values: Any) -> None:
        """Finish a step like ``Run.step``, then log, pause or exit as the trial demands."""
        # A step after the pause means that the script ignores ``should_stop``. Kill it, because
        # fast steps could finish the trial within the grace period.
        if self._has_paused:
            os.kill(os.getpid(), signal.SIGKILL)
        stage = self._session.stage
        parts = stage.parts
        # ``values`` may also hold new trees for the parts. Tell them apart now, because the step
        # replaces the parts.
        metrics = {
            name: value
            for name, value in values.items()
            if name not in parts or not is_new_state(value, parts[name])
        }
        super().step(**values)
        step = self.job_steps
        # A trial with forced fp32 is the reference for another trial. Check once, after a step has
        # run, that forcing it has worked.
        if self._checks_fp32:
            problem = find_fp32_problem(stage.parts)
            if problem:
                self._session.warn(EventReason.FP32_NOT_FORCED, "", problem)
            self._checks_fp32 = False
        if self._trial.fingerprints and step <= self._trial.last_step:
            self._log_fingerprints(step, metrics)
        if step >= self._trial.last_step:
            # The rest of the script might publish a model that is barely trained.
            raise SystemExit(0)
        # The study disturbs the trial here to test its resume. Never pause inside an accumulation
        # window.
        if self._pause_after is not None and step >= self._pause_after and not stage.window.steps:
            self._wait_for_signal()

    def _log_fingerprints(self, step: int, metrics: dict[str, Any]) -> None:
        """Write fingerprints of the state and the metrics to the log, for the study to compare."""
        # Only trials pay for this import.
        from keepstep.rank.reporting.fingerprints import fingerprint_state, format_fingerprints

        stage = self._session.stage
        trees: list[tuple[str, Any]] = []
        if stage.restored:
            # Take what a snapshot would hold: the replicated parts, this rank's own parts, its
            # random state, and the extra state that KeepStep or a trainer has attached.
            shared, rank_local = self._session.framework.capture(stage.parts)
            # Leave out the state of prefetching, which may differ between runs that train alike.
            attached = {
                name: state() for name, state in stage.attached.items() if name != PREFETCHING
            }
            trees = [
                *shared.items(),
                *rank_local.parts.items(),
                ("random", rank_local.random),
                ("attached", attached),
            ]
        numbers = {
            name: float(value.item() if hasattr(value, "item") else value)
            for name, value in metrics.items()
        }
        # The job's id and these folders differ between trials. So of a path in the state that
        # contains one of them, only the file name goes into the fingerprint.
        folders = [
            os.environ[name] for name in ("KEEPSTEP_JOB_ID", "TMPDIR") if os.environ.get(name)
        ]
        fingerprints = fingerprint_state(trees, numbers, [*folders, os.getcwd()])
        for line in format_fingerprints(step, fingerprints):
            # Scripts replace sys.stderr, for example to silence all ranks but one.
            os.write(2, line.encode())

    def _wait_for_signal(self) -> None:
        """Wait for SIGKILL or SIGTERM.

        All ranks wait after the same step, so they need not agree on where to stop.
        """
        self._session.save_last_step()
        with self.phase(RankPhase.EVAL):  # in the phase PAUSED, the coordinator would move the job
            self._session.stop.wait_for_request()
        # It was SIGTERM, so ``should_stop`` must be true right after this step.
        self._session.agreement.stop_at = self.job_steps
        self._has_paused = True


def start(framework: str | None = None, strategy: str | None = None) -> Run:
    """Join the job's process group, or run alone if there is no job.

    Call it before creating the model.

    ``framework`` is "pytorch", "tensorflow", "jax" or "plain". It defaults to the job's framework,
    then to the one that is imported. ``strategy`` is for a script that works with only one, also
    when it runs alone. In a serving rank, this call never returns. Further calls end the current
    stage, and return the same object.
    Raises BadEnvironment, RuntimeError, and NestedLauncher if another process has started as this
    rank.
    """
    global started_by_script
    # Treat the caller as the user's code, even if it is an installed package.
    adopt_calling_package()
    started_by_script = _start(framework, strategy, may_seed=True)
    # The script itself has now asked for the run, even if a trainer's callback created it.
    started_by_script._session.is_unasked = False
    # If this call has ended a stage, notice a loop that trains on without ``run.restore``.
    started_by_script._session.expect_plain_loop()
    return started_by_script


def _start(
    framework: str | None,
    strategy: str | None,
    may_seed: bool,
    adapter: type[FrameworkAdapter] | None = None,
) -> Run:
    """Create this process's run, or end the current stage and return the existing run.

    ``may_seed``: a trial may seed the random generators, because the script has not done so yet.
    ``adapter`` replaces the one that ``framework`` and ``strategy`` would choose.
    """
    global _started
    if _started is not None:
        _started._session.end_stage()
        return _started
    config = read_environment()
    # Only one process of a rank gets snapshots. Any other gets a report that says why not, and
    # announces its lower protection.
    no_snapshots_report = claim_rank(config)
    if no_snapshots_report:
        # RIVAL means that another training, which runs at the same time, gets the snapshots. Leave
        # a mark, so that our command stays without snapshots after a restart too.
        if no_snapshots_report is RIVAL:
            mark_secondary_training()
        step_down(no_snapshots_report)
        # From here on, behave as if there were no job.
        config = read_environment(
            {name: value for name, value in os.environ.items() if not name.startswith("KEEPSTEP_")}
        )
    # The script works with only one strategy, so the job spec must name the same. Outside a job,
    # ``config.shm`` is not set, and there is no spec to compare with.
    if strategy is not None:
        framework = framework_of_strategy(strategy)
        strategies = {config.strategy, strategy}
        is_same = config.strategy == strategy or strategies == {"auto", "ddp"}
        if config.shm and not is_same:
            raise RuntimeError(
                f"keepstep.start: this script needs `framework: {framework}` and `strategy: "
                f"{strategy}` in the job spec"
            )
        config = replace(config, strategy=strategy)
    if adapter is None:
        adapter = load_adapter_class(framework or config.framework, config.strategy)
    _warn_about_versions(config)  # before the first call that such a version may break
    # A serving rank, such as a parameter server, only works for the others and never returns.
    if is_serving_role(config.role):
        server = adapter.serve(config)  # it runs as long as this reference exists
        # It is None if the strategy has no roles. Then this rank joins like any other.
        if server is not None:
            _serve(config)
    if config.trial:
        _started = TrialRun(config, adapter.join(config), may_seed)
    else:
        _started = Run(config, adapter.join(config))
    watch_training(has_snapshots=not no_snapshots_report)
    _started._session.install_handlers()
    # The step counter hooks PyTorch's optimizers, for scripts that report no steps.
    step_counter = sys.modules.get(STEP_COUNTER_MODULE)
    if step_counter and not no_snapshots_report:
        step_counter.stop_counting()  # the script now reports its steps itself
    call_after_fork(_forget_in_child)
    return _started


def _warn_about_versions(config: RankConfig) -> None:
    """On rank 0, warn once about each loaded library whose version KeepStep is not tested with."""
    if config.position.rank != 0:
        return
    for text in sorted(set(find_untested_libraries()) - _printed_version_warnings):
        _printed_version_warnings.add(text)
        print(f"keepstep: {text}", file=sys.stderr, flush=True)
        if config.shm:
            leave_note(config.shm, 0, EventReason.UNTESTED_VERSION, text, text)


def _forget_in_child() -> None:
    global _started
    _started = None  # so that ``start`` in a child explains why it is refused


def _serve(config: RankConfig) -> NoReturn:
    """Serve the training ranks until KeepStep ends this process."""
    assert config.shm is not None
    status_page = StatusPage.open(NodeFiles(config.shm).status_page(config.position.rank))
    status_page.attach()
    status_page.phase(RankPhase.SERVE)
    while True:
        signal.pause()


_started: Run | None = None
started_by_script: Run | None = None  # None if only a callback has started it
_printed_version_warnings: set[str] = set()  # warnings that were given


def current_or_start(framework: str, adapter: type[FrameworkAdapter] | None = None) -> Run:
    """Return this process's run, and start it unless the script has.

    For integrations with training loops.
    """
    # By now, the script has set its own seeds.
    run = _started or _start(framework, strategy=None, may_seed=False, adapter=adapter)
    # A run is "unasked" if the script has never called ``keepstep.start`` itself.
    run._session.is_unasked = started_by_script is None
    if run._session.is_unasked and run._session.reporter.status_page:
        run._session.reporter.status_page.mark_unasked()
    # The script may have imported the trainer after keepstep.start().
    _warn_about_versions(run._session.config)
    return run


def _fail_session() -> None:
    if _started is not None:
        _started._session.fail()


failure_callbacks.append(_fail_session)
