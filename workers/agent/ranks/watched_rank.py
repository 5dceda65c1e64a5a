"""One rank process as its agent sees it: the report, kept up to date from the status page and the
exit.
"""

from __future__ import annotations

import contextlib
import glob
import os
import signal
import time
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles, read_rank_file, read_rank_json
from keepstep.protocol.protection import FirstUpdate, ProtectionReport
from keepstep.protocol.report import RankPhase, Source
from keepstep.protocol.status_page import StatusPage, StatusView
from keepstep.protocol.verification import read_verdict
from keepstep.rank.claim import NestedLauncher
from keepstep.rank.reporting.errors import read_error
from keepstep.system.process_tree import read_process_state
from workers.agent.ranks.rank_reports import (
    StepTimeWindow,
    apply_counted_steps,
    apply_status_page,
    find_updates,
)
from workers.contract.agent_messages import LaunchOrder, MergedVerdict
from workers.contract.messages import RankReport, RankState
from workers.evidence.liveness import LivenessTracker
from workers.logs.fatal_lines import FatalLineBuffer
from workers.system.disks import describe_full_disks

REPORT_AGE_S = 1.0  # at most, while no coordinator asks for a status


@dataclass
class WatchedRank:
    report: RankReport
    order: LaunchOrder
    window: StepTimeWindow
    shm: Path
    folders: list[str]  # where the rank writes; checked for a full disk when it fails
    last_words: FatalLineBuffer = field(default_factory=FatalLineBuffer)
    status_page: StatusPage | None = None
    signs: LivenessTracker = field(default_factory=LivenessTracker)
    counted_page: StatusPage | None = None
    problem: str | None = None  # the first invalid value on its status page
    is_terminated: bool = False  # see ``StatusPage.mark_terminated``
    verdict: MergedVerdict | None = None
    # From the last complete reading
    _read_at: float = 0.0
    _outline: object = None
    _stage: object = None  # what the rank showed besides its step
    _stepping: StatusPage | None = None  # the page whose further steps are routine

    def follow(self) -> None:
        """Like ``read_status_page``, but routine steps only count as signs of life.

        They reach the report with the next reading.
        """
        outline = self._read_outline()
        if (
            self.status_page is None
            or outline is None
            or outline != self._outline
            or time.monotonic() - self._read_at > REPORT_AGE_S
        ):
            self.read_status_page()
            return
        if self._stepping is not None:
            self.signs.show((self._stepping.step or None, self._stage))
        self.signs.count(self.status_page.batches, self.signs.thread)
        self._read_verdict()

    def _read_outline(self) -> object:
        """Return a value that changes with all that is urgent; None if only a complete reading can
        tell.
        """
        report = self.report
        pages = [page for page in (self.status_page, self.counted_page) if page]
        if (
            report.failed_at
            or report.phase is RankPhase.RESTORE
            or any(page.is_truncated for page in pages)
        ):
            return None
        if not report.reports_steps and self.counted_page is None and self._read_counted():
            return None
        try:
            protection = read_rank_file(self._protection_file)
        except OSError:
            protection = None
        return protection, [
            (page.read_outline(), None if page is self._stepping else page.step) for page in pages
        ]

    @cached_property
    def _protection_file(self) -> Path:
        return NodeFiles(self.shm).protection(self.report.rank)

    def read_status_page(self) -> None:
        """Update the report from the status page."""
        report = self.report
        # First, so that a change during this reading leads to another.
        outline = self._read_outline()
        self._outline = None
        if any(page and page.is_truncated for page in (self.status_page, self.counted_page)):
            self.status_page = self.counted_page = None
            self.problem = self.problem or "its status page was truncated"
        if self.status_page is None:
            with contextlib.suppress(OSError, ValueError):
                self.status_page = StatusPage.open(NodeFiles(self.shm).status_page(report.rank))
        if self.status_page is None:
            return
        try:
            status_page = self.status_page.read()
        except ValueError:
            # The script has overwritten it; a rank without a status page counts as silent.
            self.problem = self.problem or "a step, a phase or a time is impossible"
            return
        self.problem = self.problem or status_page.problem
        if status_page.generation != report.generation:
            self.status_page = None
            return
        self.is_terminated = status_page.is_terminated
        self._read_verdict()
        counted = None if status_page.reports_steps else self._read_counted()
        updates = find_updates(status_page, counted)
        # After a stage with reported steps, updates are not the job's steps.
        if status_page.step or status_page.restored_at:
            counted = None
        if report.counted and counted is None:
            report = report.without_counted_steps()
            self.window = StepTimeWindow()
        shown = apply_status_page(report, status_page, self.order.await_step)
        shown = apply_counted_steps(shown, counted, self.order.await_step) if counted else shown
        # A large resize takes minutes.
        read = status_page.progress if status_page.phase is RankPhase.RESTORE else None
        self._stage = (
            status_page.generation,
            status_page.phase,
            status_page.phase_at,
            status_page.restored_at,
            status_page.reports_steps,
            status_page.failed_at,
            read,
        )
        stepping = self.counted_page if updates or counted else self.status_page
        self._stepping = stepping if shown.new_step_at else None
        self._outline = outline
        self._read_at = time.monotonic()
        self.signs.show((updates.step if updates else shown.step, self._stage))
        self.signs.count(status_page.progress, status_page.thread)
        self.window = self.window.moved(shown.times)
        failed_now = status_page.failed_at is not None and report.failed_at is None
        files = NodeFiles(self.shm)
        self.report = replace(
            shown,
            protection=_read_optional(self._protection_file, ProtectionReport),
            first_update=_read_optional(files.first_update(report.rank), FirstUpdate)
            if updates
            else None,
            updates=updates if report.rank == 0 else None,
            recent_times=self.window.recent,
            error=read_error(files.error(report.rank)) if status_page.failed_at else report.error,
            disk_full=describe_full_disks(self.folders) if failed_now else report.disk_full,
            os_state=read_process_state(report.pid)
            if report.pid and report.ended_at is None
            else None,
        )
        if status_page.failed_at is not None:  # after a GPU error, the process may never exit
            self.report = replace(
                self.report,
                last_words=self.last_words.find_failure_lines(
                    status_page.failed_at, self.report.step_at
                ),
            )

    def link_status_page(self) -> None:
        """Give a removed status page its name back, for code that opens it later.

        The processes that have mapped it would miss a copy. The rank's descriptor comes first,
        because a job with a Unix user cannot open those of its agent.
        """
        path = NodeFiles(self.shm).status_page(self.report.rank)
        for pid in (self.report.pid, os.getpid()):
            for descriptor in glob.glob(f"/proc/{pid}/fd/*"):
                with contextlib.suppress(OSError):
                    if os.readlink(descriptor) == f"{path.resolve()} (deleted)":
                        path.symlink_to(descriptor)
                        return

    def _read_verdict(self) -> None:
        """Call it after reading the status page, so that no step is reported before its verdict."""
        if self.verdict is not None or self.order.restore.source is Source.NONE:
            return
        verdict = read_verdict(self.shm, self.report.rank, self.report.generation)
        if verdict:
            self.verdict = MergedVerdict(
                verdict, self.report.rank, answered=1, compared=int(verdict.step is not None)
            )

    def _read_counted(self) -> StatusView | None:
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
        """Complete the report.

        ``code`` is negative for a signal; ``tail`` is the rank's last output.
        """
        self.read_status_page()
        if (
            code == 0
            and self.report.error is not None
            and self.report.error.type == NestedLauncher.__name__
        ):
            code = 1  # a training was refused, and a shell's `wait` hides that
        if code == 0 and self.is_terminated and not self.report.signaled_by_us:
            # As from a node that shuts down; the script has left its loop early.
            code = -signal.SIGTERM
        self.report = replace(
            self.report,
            state=RankState.EXITED,
            ended_at=at,
            exit_code=code if code >= 0 else None,
            signal=-code if code < 0 else None,
            error=read_error(NodeFiles(self.shm).error(self.report.rank)),
            tail=tail if code != 0 else tail[-1000:],
            os_state=None,
            oom_killed=self.signs.oom_killed() if code != 0 else None,
            disk_full=self.report.disk_full
            or (
                describe_full_disks(self.folders)
                if code > 0 and not self.report.signaled_by_us
                else None
            ),
        )
        if code != 0:
            # A core dump can take minutes.
            failed_at = self.report.failed_at or (at if code > 0 else self.last_words.printed_at)
            self.report = replace(
                self.report,
                last_words=self.last_words.find_failure_lines(failed_at, self.report.step_at),
            )


def _read_optional(file: Path, kind: type) -> Any:
    try:
        return read_rank_json(file, kind)
    except (OSError, ValueError):
        return None
