"""One rank process as its agent sees it.

A rank's *verdict* says whether it has resumed correctly.
"""

import contextlib
import signal
from dataclasses import dataclass, field, replace
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, read_rank_json
from keepstep.protocol.report import ErrorReport, ProtectionReport, RankPhase
from keepstep.protocol.status_page import KILLED, StatusPage, StatusView, TrainingProcess
from keepstep.protocol.verification import read_verdict
from keepstep.run.claim import NestedLauncher
from keepstep.run.errors import read_error
from keepstep.system.process_tree import read_process_state
from workers.agent.ranks.hidden_failures import find_hidden_failure
from workers.agent.ranks.rank_reports import (
    StepTimeWindow,
    apply_counted_steps,
    apply_status_page,
    find_update_count,
)
from workers.contract.agent_messages import LaunchOrder, MergedVerdict
from workers.contract.messages import RankReport, RankState
from workers.evidence.liveness import LivenessTracker
from workers.logs.parsing import FatalLineBuffer
from workers.system.disks import describe_full_disks

SUCCESS_TAIL_CHARACTERS = 1000  # of the last output of a rank that exits with code 0
_SHELL_SIGNAL_CODES = range(129, 129 + signal.SIGRTMAX)
_UNFINISHED_TRAINING = ErrorReport(
    "UnfinishedTraining",
    "the shell script returned 0, but a signal had ended its last training. "
    "Begin the script with `set -eo pipefail` to see what failed",
    traceback="",
    place="below the shell",
)


@dataclass
class WatchedRank:
    """Keeps a rank's report up to date from its status page and its exit.

    A script that calls ``run.step`` shows its steps on ``status_page``. For one that does not,
    KeepStep counts the optimizer's updates on ``counted_page``.
    """

    report: RankReport
    order: LaunchOrder
    window: StepTimeWindow
    shm: Path
    folders: list[str]  # where the rank writes; checked for a full disk when it fails
    last_words: FatalLineBuffer = field(default_factory=FatalLineBuffer)
    status_page: StatusPage | None = None
    liveness: LivenessTracker = field(default_factory=LivenessTracker)
    counted_page: StatusPage | None = None
    problem: str | None = None  # the first invalid value on its status page
    is_terminated: bool = False  # see ``StatusPage.mark_terminated``
    training_exit_code: int = 0  # of its last training, also from before a restart
    verdict: MergedVerdict | None = None

    def read_status_page(self) -> None:
        """Update the report and the signs of life from the rank's pages.

        The report's steps come from ``status_page``. If the script has never reported any, the
        optimizer updates on ``counted_page`` serve as its steps. They are always signs of life,
        because a script that has reported steps may go on with another training that reports none.
        """
        report = self.report
        status_page = self._read_view()
        if status_page is None:
            return
        self.is_terminated = status_page.is_terminated
        if status_page.training != TrainingProcess():
            self.training_exit_code = status_page.training.exit_code
        counted = None if status_page.reports_steps else self._read_counted_steps()
        self._read_verdict()
        updates = find_update_count(status_page, counted)
        # Once the script has reported a step or a restore, counted updates are not the job's steps.
        if status_page.step or status_page.restored_at:
            counted = None
        # Forget the counted steps of earlier readings once they no longer apply.
        if report.counted and counted is None:
            report = report.without_counted_steps()
            self.window = StepTimeWindow()
        new_report = apply_status_page(report, status_page, self.order.await_step)
        if counted:
            new_report = apply_counted_steps(new_report, counted)
        # Progress within a restore is a sign of life, because a large resize takes minutes.
        restore_progress = status_page.progress if status_page.phase is RankPhase.RESTORE else None
        state_besides_step = (
            status_page.generation,
            status_page.phase,
            status_page.phase_at,
            status_page.restored_at,
            status_page.reports_steps,
            status_page.failed_at,
            restore_progress,
        )
        self.liveness.note_report((updates or new_report.step, state_besides_step))
        self.liveness.note_batches(status_page.progress, status_page.thread)
        self.window = self.window.moved_to(new_report.times)
        new_report = replace(new_report, has_updates=bool(updates))
        self._complete_report(new_report, had_failed=report.failed_at is not None)

    def _read_view(self) -> StatusView | None:
        """Open and read the status page. Return None if this generation has no valid one."""
        # If the script has truncated a page's file, drop our mappings, and open the file again.
        if any(page and page.is_truncated for page in (self.status_page, self.counted_page)):
            self.status_page = None
            self.counted_page = None
            self.problem = self.problem or "its status page was truncated"
        if self.status_page is None:
            path = NodeFiles(self.shm).status_page(self.report.rank)
            with contextlib.suppress(OSError, ValueError):
                self.status_page = StatusPage.open(path)
        if self.status_page is None:
            return None
        try:
            view = self.status_page.read()
        except ValueError:
            # The script has overwritten it; a rank without a status page counts as silent.
            self.problem = self.problem or "a step, a phase or a time is impossible"
            return None
        self.problem = self.problem or view.problem
        if view.generation != self.report.generation:  # an earlier rank has left this page
            self.status_page = None
            return None
        return view

    def _complete_report(self, report: RankReport, had_failed: bool) -> None:
        """Store ``report``, together with what the rank's files and its process show.

        ``had_failed``: an earlier reading has already seen the rank's failure.
        """
        files = NodeFiles(self.shm)
        protection = None
        with contextlib.suppress(OSError, ValueError):
            protection = read_rank_json(files.protection(report.rank), ProtectionReport)
        # Look for full disks only once, right after the failure.
        failed_now = report.failed_at is not None and not had_failed
        running_pid = report.pid if report.ended_at is None else None
        self.report = replace(
            report,
            protection=protection,
            recent_times=self.window.recent,
            error=read_error(files.error(report.rank)) if report.failed_at else report.error,
            disk_full=describe_full_disks(self.folders) if failed_now else report.disk_full,
            os_state=read_process_state(running_pid) if running_pid else None,
        )
        # Add the fatal lines of its output now: after a GPU error, the process may never exit.
        if report.failed_at is not None:
            last_words = self.last_words.find_failure_lines(report.failed_at, report.step_at)
            self.report = replace(self.report, last_words=last_words)

    def _read_verdict(self) -> None:
        """Read the rank's verdict on whether it has resumed correctly, once it has one.

        Call it after reading the status pages, so that no step is reported before its verdict.
        """
        if self.verdict is not None or self.report.generation == 0:
            return
        verdict = read_verdict(self.shm, self.report.rank, self.report.generation)
        if verdict:
            # A verdict without a step means that the rank had nothing to compare.
            compared = 0 if verdict.step is None else 1
            # Verdicts are merged over all ranks later, so count this rank as one that has answered.
            self.verdict = MergedVerdict(verdict, self.report.rank, answered=1, compared=compared)

    def _read_counted_steps(self) -> StatusView | None:
        """Return the steps that were counted in this generation, if any."""
        with contextlib.suppress(OSError, ValueError):
            page = self.counted_page or StatusPage.open(
                NodeFiles(self.shm).counted_steps(self.report.rank)
            )
            view = page.read()
            if view.generation == self.report.generation and view.step:
                self.counted_page = page
                return view
        return None

    def record_exit(self, at: float, code: int, tail: str) -> None:
        """Complete the report of a rank that has ended at the time ``at``.

        ``code`` is negative for a signal. ``tail`` is the rank's last output.
        """
        self.read_status_page()
        error = self.report.error
        # In two cases, exit code 0 is no success. In the first, KeepStep has refused to run the
        # processes that the rank has started, and a shell's `wait` has hidden their exit code.
        if code == 0 and error is not None and error.type == NestedLauncher.__name__:
            code = 1
        if code == 0 and self.is_terminated and not self.report.signaled_by_us:
            # In the second, the rank caught a SIGTERM that we did not send, as at a node's
            # shutdown, and ended its loop early.
            code = -signal.SIGTERM
        last_error = read_error(NodeFiles(self.shm).error(self.report.rank))
        if self._hides_end_of_training(code):
            code = self.training_exit_code
            # Kills get endless restarts. Without snapshots, a `timeout` would never get further.
            if code == KILLED and not self.report.reports_steps:
                code = 1
                last_error = last_error or _UNFINISHED_TRAINING
        if code == 0 and not self.report.signaled_by_us:
            hidden = find_hidden_failure(self.shm, self.report, tail)
            code = 1 if hidden else 0
            last_error = hidden or last_error
        # If the rank has failed on its own, look for a full disk, unless one is known already.
        disk_full = self.report.disk_full or None
        may_lack_space = disk_full is None and code > 0 and not self.report.signaled_by_us
        self.report = replace(
            self.report,
            state=RankState.EXITED,
            ended_at=at,
            exit_code=code if code >= 0 else None,
            signal=-code if code < 0 else None,
            error=last_error,
            lost_training=self.report.counted and self.training_exit_code == KILLED,
            tail=tail if code != 0 else tail[-SUCCESS_TAIL_CHARACTERS:],
            os_state=None,
            oom_killed=self.liveness.oom_killed() if code != 0 else None,
            disk_full=describe_full_disks(self.folders) if may_lack_space else disk_full,
        )
        if code != 0:
            # Keep the fatal lines that the rank printed shortly before it failed. After a signal,
            # we go by the time of its last output, because a core dump can take minutes.
            failed_at = self.report.failed_at or (at if code > 0 else self.last_words.printed_at)
            last_words = self.last_words.find_failure_lines(failed_at, self.report.step_at)
            self.report = replace(self.report, last_words=last_words)

    def _hides_end_of_training(self, code: int) -> bool:
        """Whether the exit code of the rank's last training says more than the rank's ``code``."""
        report = self.report
        if report.signaled_by_us:
            return False
        if code == 0:
            return True
        # The commands after a killed training fail for lack of its results. But a training that
        # reports no steps may be one of a group, whose launch tool kills it after another's error.
        is_explained = code < 0 or code in _SHELL_SIGNAL_CODES or report.failed_at or report.drill
        return self.training_exit_code == KILLED and report.reports_steps and not is_explained
