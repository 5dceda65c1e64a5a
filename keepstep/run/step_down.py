"""Tells the agent and the user that a training begins with less protection than snapshots."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from functools import lru_cache
from typing import Any

from keepstep.common.protection_reports import (
    STEP_COUNTER_MODULE,
    is_reporting,
    open_status_page,
    publish_protection,
    unprotected_thread_ids,
)
from keepstep.common.records import CONCURRENT, has_record
from keepstep.common.training_exit import watch_training
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.protocol.status_page import StatusPage
from keepstep.run.claim import is_worker
from keepstep.run.stages.caller import StageCaller, find_caller
from keepstep.state.tree import StateError

MAY_START_OVER = "A training got no saved state, so it may have started over. {}"
STATE_IGNORED = (
    "KeepStep has saved step {step}, but this training would ignore that state and start over. "
    "{reason}. Use the script and the libraries that saved the state, or submit a new job"
)


def find_run() -> Any:
    """Return this process's ``Run``, or None. A script without one never imports that class."""
    return getattr(sys.modules.get("keepstep.run.start"), "current_run", None)


def step_down(report: ProtectionReport, caller: StageCaller | None = None) -> None:
    """Announce that the training that is about to begin runs without snapshots.

    Raises ProtectionTooLow, and StateError if KeepStep has saved a state for that training.
    """
    watch_training()
    config = read_environment()
    if config.shm is not None:
        with contextlib.suppress(OSError), open_status_page(config) as page:  # files may be gone
            if _runs_beside_other_training(page):
                _report_in_notes(config, report)
            else:
                _leave_status_page(config, page, report, caller)
    _print_unless_repeated(f"keepstep: Protection: {report.level}. {report.text}")


def _runs_beside_other_training(page: StatusPage) -> bool:
    if threading.current_thread() is not threading.main_thread() or is_worker():
        return True
    status = page.read()
    return find_run() is None and is_reporting(status) and not status.has_left_trainer


def _report_in_notes(config: RankConfig, report: ProtectionReport) -> None:
    """Report through events of the job, because the status page belongs to another training."""
    assert config.shm is not None
    publish_protection(config, report)
    unprotected_thread_ids.add(threading.get_native_id())
    text = f"A training has no snapshots, and its protection is {report.level}. {report.text}"
    leave_note(config.shm, config.position.rank, EventReason.SNAPSHOTS_DEGRADED, text, text)
    if report.level is ProtectionLevel.NONE and config.restore:
        leave_warning(EventReason.STARTED_OVER, MAY_START_OVER.format(report.text))


def _leave_status_page(
    config: RankConfig, page: StatusPage, report: ProtectionReport, caller: StageCaller | None
) -> None:
    run = find_run()
    if run is not None:
        run.release()
    status = page.read()
    if config.restore and has_record(config, CONCURRENT):
        leave_warning(EventReason.STARTED_OVER, MAY_START_OVER.format(report.text))
    elif config.restore and not status.restored_at:
        # Import it here, because most scripts that step down never need it.
        from keepstep.run.stages.sequence import StageSequence

        stages = StageSequence(config, status.started_at, store=None, warn=lambda *_: None)
        if stages.saved_steps(caller or find_caller()):
            raise StateError(STATE_IGNORED.format(step=config.restore.step, reason=report.reason))
    publish_protection(config, report)
    page.detach()


def leave_warning(reason: EventReason, text: str, key: str = "") -> None:
    """Print a warning without a ``Run``, and add it to the job's events.

    The event comes once for each ``key``, or else once for each start.
    """
    print(f"keepstep: {text}", file=sys.stderr, flush=True)
    config = read_environment()
    if config.shm:
        key = key or str(config.position.generation)
        leave_note(config.shm, config.position.rank, reason, key, text)


@lru_cache(maxsize=1)
def _print_unless_repeated(text: str) -> None:
    """Print a text unless it was the last one. A script may call ``fit`` thousands of times."""
    print(text, file=sys.stderr, flush=True)


def leave_trainer() -> None:
    """Note that a trainer of PyTorch has returned, with or without snapshots.

    A script that makes no calls to KeepStep may then go without a step for any length of time.
    """
    unprotected_thread_ids.discard(threading.get_native_id())
    if STEP_COUNTER_MODULE in sys.modules:
        sys.modules[STEP_COUNTER_MODULE].end_training()
    run = find_run()
    if run is not None:
        run.leave_trainer(ends_training=True)
    if os.environ.get("KEEPSTEP_SHM"):
        with contextlib.suppress(OSError, ValueError), open_status_page(read_environment()) as page:
            if not page.read().reports_steps:
                page.leave_trainer()


def note_termination() -> None:
    """Note that a trainer's own handler has caught SIGTERM, so exit code 0 proves nothing."""
    if os.environ.get("KEEPSTEP_SHM"):
        with contextlib.suppress(OSError, ValueError), open_status_page(read_environment()) as page:
            page.mark_terminated()
