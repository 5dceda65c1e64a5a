"""Tells the agent and the user when a training gets less protection than snapshots, and refuses it if the job demands more."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
from dataclasses import asdict
from functools import lru_cache
from typing import TYPE_CHECKING

from keepstep.protocol.node_files import NodeFiles, write_whole
from keepstep.protocol.notes import leave_note
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage, StatusView
from keepstep.reasons import EventReason
from keepstep.snapshot.tree import StateError

if TYPE_CHECKING:
    from keepstep.rank.session import Session
    from keepstep.stages.sequence import Stages

COUNTING = "keepstep.frameworks.pytorch.counting"  # loaded only with PyTorch
FOLLOWS_STEP_DOWN = "follows_step_down"  # name of the attached state of a stage that comes after a training without snapshots
STATE_IGNORED = (
    "KeepStep has saved step {step}, but this training would ignore that state and start over. {reason}. "
    "Use the script and the libraries that saved the state, or submit a new job"
)
_stepped_aside: set[int] = set()  # the kernel's ids of threads inside such a training; the status page shows another one


class ProtectionTooLow(Exception):
    """The job demands more protection than this training gets."""


def step_down(report: ProtectionReport, has_abandoned: bool = False) -> None:
    """Announce that the training that is about to begin runs without snapshots. That lasts until the next ``run.restore``.

    Raises ProtectionTooLow, and StateError if the training would ignore a state that KeepStep has saved. One that
    ``has_abandoned`` its snapshots ignores none."""
    environment, session = read_environment(), _find_session()
    if session is None and _mark_if_beside(environment):
        step_aside(report)
        return
    if session is not None:
        session.release_script()
    with contextlib.suppress(OSError):  # the job's files are gone
        _stop_reporting(environment, report, has_abandoned)
    _print_unless_repeated(f"keepstep: Protection: {report.level}. {report.text}")


@lru_cache(maxsize=1)
def _print_unless_repeated(text: str) -> None:
    """A script may call ``fit`` thousands of times."""
    print(text, file=sys.stderr, flush=True)


def step_aside(report: ProtectionReport) -> None:
    """Like ``step_down``, for a training beside which another one may take snapshots. Raises ProtectionTooLow."""
    from keepstep.rank.rivals import mark_rival

    environment = read_environment()
    if environment.shm is None:
        return
    if report.level.is_below(environment.min_protection):
        mark_rival()  # so that the other one does not withdraw the refusal
    publish_protection(environment, report)
    _stepped_aside.add(threading.get_native_id())
    text = f"A training has no snapshots, and its protection is {report.level}. {report.text}"
    leave_note(environment.shm, environment.place.rank, EventReason.SNAPSHOTS_DEGRADED, text, text)
    if report.level is ProtectionLevel.NONE and environment.restore:  # the coordinator sees only the other training
        text = f"A training got no saved state, so it may have started over. {report.text}"
        leave_note(environment.shm, environment.place.rank, EventReason.STARTED_OVER, str(environment.place.generation), text)
    print(f"keepstep: Protection: {report.level}. {report.text}", file=sys.stderr, flush=True)


def _mark_if_beside(environment: RankConfig) -> bool:
    """Return whether another process may take this rank's snapshots meanwhile."""
    from keepstep.rank.claim import is_worker
    from keepstep.rank.rivals import is_rival, mark_rival

    if environment.shm is None:
        return False
    if is_worker():  # it has the command of its parent, so it gets no mark
        return True
    with contextlib.suppress(OSError):
        status = _read_status(environment)
        if _is_reporting(status) and not status.has_left_trainer:
            mark_rival()
            return True
    return is_rival()


def _open_status_page(environment: RankConfig) -> contextlib.closing[StatusPage]:
    assert environment.shm is not None
    return contextlib.closing(StatusPage.open(NodeFiles(environment.shm).status_page(environment.place.rank)))


def _read_status(environment: RankConfig) -> StatusView:
    with _open_status_page(environment) as board:
        return board.read()


def leave_trainer() -> None:
    """Call it when ``fit`` or ``train`` has returned. A script without KeepStep's calls may then be silent for any time."""
    _stepped_aside.discard(threading.get_native_id())
    if session := _find_session():
        if session.is_unasked:
            session.release_parts()
        session.leave_trainer()
    if os.environ.get("KEEPSTEP_SHM"):
        with contextlib.suppress(OSError, ValueError):  # the job's files are gone
            _end_step_down(read_environment())


def note_termination() -> None:
    """Call it if a trainer's own handler has caught SIGTERM. See ``StatusPage.mark_terminated``."""
    if os.environ.get("KEEPSTEP_SHM"):
        with contextlib.suppress(OSError, ValueError), _open_status_page(read_environment()) as board:
            board.mark_terminated()


def _end_step_down(environment: RankConfig) -> None:
    """Keep a plain loop from inheriting the level of a trainer that has stepped down."""
    with _open_status_page(environment) as board:
        if board.read().reports_steps:
            return
        board.leave_trainer()
    if counting := sys.modules.get(COUNTING):
        counting.check_next_update()


def _stop_reporting(environment: RankConfig, report: ProtectionReport, has_abandoned: bool) -> None:
    if environment.shm is None:
        return
    with _open_status_page(environment) as board:
        status = board.read()
        if environment.restore and not (status.restored_at or has_abandoned) and _is_state_due():
            raise StateError(STATE_IGNORED.format(step=environment.restore.step, reason=report.reason))
        publish_protection(environment, report)
        board.detach()


def _find_session() -> Session | None:
    run = getattr(sys.modules.get("keepstep.run"), "_started", None)
    return None if run is None else run._session


def _is_reporting(status: StatusView) -> bool:
    return status.reports_steps and status.phase is not RankPhase.DONE


def open_stages() -> Stages:
    """End the current stage, and return this rank's stages, also if the process has not joined the job."""
    from keepstep.stages.sequence import Stages  # most scripts that step down never need it

    if session := _find_session():
        session.end_stage()
        return session.stages
    environment = read_environment()
    return Stages(environment, _read_status(environment).started_at, None, lambda *_: None)


def _is_state_due() -> bool:
    """Return whether the saved state belongs to the training that begins now, and not to a later or a finished one."""
    stages = open_stages().read_unfinished()
    return bool(stages) and FOLLOWS_STEP_DOWN not in stages[0].own.attached


def publish_protection(environment: RankConfig, report: ProtectionReport) -> None:
    """Leave the report for the agent. Raises ProtectionTooLow; the job then ends even if the script catches that."""
    assert environment.shm is not None
    with contextlib.suppress(OSError):  # full shared memory must not end training
        write_whole(NodeFiles(environment.shm).protection(environment.place.rank), json.dumps(asdict(report)).encode())
    if report.level.is_below(environment.min_protection):
        raise ProtectionTooLow(report.describe_refusal(environment.min_protection))


def withdraw_protection(environment: RankConfig) -> bool:
    """Take back the last report, because snapshots begin. Return whether there was one."""
    assert environment.shm is not None
    try:
        NodeFiles(environment.shm).protection(environment.place.rank).unlink()
    except OSError:
        return False
    return True


def require_protection(report: ProtectionReport) -> None:
    """Apply ``report`` to a training that has neither restored nor stepped down. Raises ProtectionTooLow."""
    environment = read_environment()
    if environment.shm is None or threading.get_native_id() in _stepped_aside:
        return
    files, rank = NodeFiles(environment.shm), environment.place.rank
    with contextlib.suppress(OSError, ValueError), _open_status_page(environment) as board:
        status = board.read()
        is_covered = files.protection(rank).exists() or (_is_reporting(status) and status.restored_at)
        if is_covered and not status.has_left_trainer:
            return
        follows_training = status.has_left_trainer or status.phase is RankPhase.DONE  # the job still has the level of that one
        if follows_training:
            board.detach()
        if follows_training or report.level.is_below(environment.min_protection):
            publish_protection(environment, report)
