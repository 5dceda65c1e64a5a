"""``keepstep.start``: joins the job, and creates the one ``Run`` of this process.

A study's trial gets a ``TrialRun``.
"""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from typing import Any, NoReturn

from keepstep.common.protection_reports import (
    STEP_COUNTER_MODULE,
)
from keepstep.common.training_exit import watch_training
from keepstep.common.user_code import adopt_calling_package
from keepstep.frameworks.base import FrameworkAdapter
from keepstep.frameworks.registry import framework_of_strategy, load_adapter_class
from keepstep.frameworks.trials import UNCHANGED, find_fp32_problem, prepare_comparison, switches
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import RankPhase, is_serving_role
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run, warn_about_versions
from keepstep.run.claim import claim_rank
from keepstep.run.loop_watch import LoopWatch
from keepstep.run.step_down import step_down
from keepstep.run.stop import StopState
from keepstep.system.compat import call_after_fork


class TrialRun(Run):
    """Pauses where the study disturbs it, and ends after its last step."""

    def __init__(self, config: RankConfig, adapter: FrameworkAdapter, may_seed: bool) -> None:
        super().__init__(config, adapter)
        trial = config.trial
        assert trial is not None
        self._trial = trial
        self._checks_fp32 = trial.fp32 and self.rank == 0
        generation = config.position.generation
        self._pause_after = trial.pauses[generation] if generation < len(trial.pauses) else None
        self._has_paused = False
        # A trial that pauses tests how the job resumes, and a real job gets no seed at this point.
        if not trial.pauses:
            prepare_comparison(trial, may_seed)

    @property
    def force_fp32(self) -> bool:
        switches.add("script")  # note that the script has asked, so it may switch by itself
        return self._trial.fp32

    def step(self, **values: Any) -> None:
        """Finish a step like ``Run.step``, then pause or exit as the trial demands."""
        # A step after the pause means that the script ignores ``should_stop``. Kill it, because
        # fast steps could finish the trial within the grace period.
        if self._has_paused:
            os.kill(os.getpid(), signal.SIGKILL)
        training = self.training or self._count_without_restore()
        super().step(**values)
        step = self.job_steps
        # A trial with forced fp32 is the reference for another trial. Check once, after a step has
        # run, that forcing it has worked.
        if self._checks_fp32:
            problem = find_fp32_problem(self.parts)
            if problem:
                self.warn(EventReason.FP32_NOT_FORCED, "", problem)
            elif not switches:
                self.warn(EventReason.NO_MIXED_PRECISION, "", UNCHANGED)
            self._checks_fp32 = False
        if step >= self._trial.last_step:
            # The rest of the script might publish a model that is barely trained.
            raise SystemExit(0)
        # The study disturbs the trial here to test its resume. Never pause inside an accumulation
        # window.
        if (
            self._pause_after is not None
            and step >= self._pause_after
            and not training.window.steps
        ):
            self._wait_for_signal()

    def _wait_for_signal(self) -> None:
        """Wait for SIGKILL or SIGTERM.

        All ranks wait after the same step, so they need not agree on where to stop.
        """
        self._save_last_step(is_regular=True)
        with self.phase(RankPhase.EVAL):  # in the phase PAUSED, the coordinator would move the job
            self._stop.wait_for_request()
        # It was SIGTERM, so ``should_stop`` must be true right after this step.
        self._stop.state = StopState.DUE
        self._has_paused = True


current_run: Run | None = None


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
    # Treat the caller as the user's code, even if it is an installed package.
    adopt_calling_package()
    run = current_run or _join_job(framework, strategy, may_seed=True)
    run.finish()
    run.note_starter(is_script=True)
    return run


def current_or_start(framework: str, adapter: type[FrameworkAdapter] | None = None) -> Run:
    """Return this process's run for a trainer's callback, and start it unless the script has."""
    run = current_run
    if run is None:
        run = _join_job(framework, strategy=None, may_seed=False, adapter=adapter)
        run.note_starter(is_script=False)
    warn_about_versions(run.config)  # the script may have imported the trainer meanwhile
    return run


def _join_job(
    framework: str | None,
    strategy: str | None,
    may_seed: bool,
    adapter: type[FrameworkAdapter] | None = None,
) -> Run:
    """Create this process's run.

    ``may_seed``: a trial may seed the random generators, because the script has not done so yet.
    ``adapter`` replaces the one that ``framework`` and ``strategy`` would choose.
    """
    global current_run
    config = read_environment()
    # Only one process of a rank gets snapshots. Any other gets a report that says why not, and
    # announces its lower protection.
    no_snapshots_report = claim_rank(config)
    if no_snapshots_report:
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
    warn_about_versions(config)  # before the first call that such a version may break
    # A serving rank, such as a parameter server, only works for the others and never returns.
    if is_serving_role(config.role):
        server = adapter.serve(config)  # it runs as long as this reference exists
        # It is None if the strategy has no roles. Then this rank joins like any other.
        if server is not None:
            _serve(config)
    if config.trial:
        current_run = TrialRun(config, adapter.join(config), may_seed)
    else:
        current_run = Run(config, adapter.join(config))
    watch_training(has_snapshots=not no_snapshots_report)
    current_run.install_handlers()
    if config.shm:
        loop_watch = LoopWatch(current_run)
        current_run.adapter.watch_updates(loop_watch.update_finished, loop_watch.step_finished)
    # The step counter hooks PyTorch's optimizers, for scripts that report no steps.
    step_counter = sys.modules.get(STEP_COUNTER_MODULE)
    if step_counter and not no_snapshots_report:
        step_counter.stop_counting()  # the script now reports its steps itself
    call_after_fork(_forget_in_child)
    return current_run


def _forget_in_child() -> None:
    global current_run
    current_run = None  # so that ``start`` in a child explains why it is refused


def _serve(config: RankConfig) -> NoReturn:
    """Serve the training ranks until KeepStep ends this process."""
    assert config.shm is not None
    status_page = StatusPage.open(NodeFiles(config.shm).status_page(config.position.rank))
    status_page.attach()
    status_page.phase(RankPhase.SERVE)
    while True:
        signal.pause()
