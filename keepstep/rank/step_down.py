"""Steps a training down to less protection than snapshots, and tells the agent and the user.

The protection level says from where a job goes on after a failure: from snapshots, from the
script's own checkpoints, or from the start. A "trainer" is the training loop of Keras, Lightning or
Transformers. The "status page" is the file in shared memory where the agent reads the rank's steps.
A rank has only one, even if several of its processes train.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from functools import lru_cache
from typing import TYPE_CHECKING

from keepstep.common.protection_reports import (
    FOLLOWS_STEP_DOWN,
    STEP_COUNTER_MODULE,
    is_reporting,
    open_status_page,
    publish_protection,
    unprotected_thread_ids,
)
from keepstep.common.training_exit import watch_training
from keepstep.protocol.notes import leave_note
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.status_page import StatusView
from keepstep.reasons import EventReason
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    from keepstep.rank.session import RankSession
    from keepstep.rank.stages.sequence import StageSequence
STATE_IGNORED = (
    "KeepStep has saved step {step}, but this training would ignore that state and start over. "
    "{reason}. Use the script and the libraries that saved the state, or submit a new job"
)


def step_down(report: ProtectionReport, has_abandoned: bool = False) -> None:
    """Announce that the training that is about to begin runs without snapshots.

    That lasts until the next ``run.restore``. ``has_abandoned``: the training has had snapshots,
    and has given them up. Raises ProtectionTooLow. Unless ``has_abandoned``, raises StateError if
    the training would ignore a state that KeepStep has saved for it.
    """
    watch_training()
    config = read_environment()
    session = _find_session()
    # If another process may take this rank's snapshots, leave the status page to that process.
    if session is None and _detect_and_mark_concurrent(config):
        step_aside(report)
        return
    if session is not None:
        # End the current stage, and let the script train as if it had never called KeepStep.
        session.release_script()
    with contextlib.suppress(OSError):  # the job's files are gone
        _stop_reporting(config, report, has_abandoned)
    _print_unless_repeated(f"keepstep: Protection: {report.level}. {report.text}")


@lru_cache(maxsize=1)
def _print_unless_repeated(text: str) -> None:
    """Print a text unless it was the last one. A script may call ``fit`` thousands of times."""
    print(text, file=sys.stderr, flush=True)


def step_aside(report: ProtectionReport) -> None:
    """Like ``step_down``, for a training beside which another one may take snapshots.

    The status page stays with that other training, so this one reports through notes, which become
    events of the job. Raises ProtectionTooLow.
    """
    from keepstep.rank.concurrent_trainings import mark_secondary_training

    config = read_environment()
    if config.shm is None:
        return
    if report.level.is_below(config.min_protection):
        # The report below ends the job. Without this mark, the other training would withdraw that
        # report when its snapshots begin.
        mark_secondary_training()
    publish_protection(config, report)
    # This keeps ``require_protection`` from checking this thread's training again.
    unprotected_thread_ids.add(threading.get_native_id())
    text = f"A training has no snapshots, and its protection is {report.level}. {report.text}"
    # Of the notes with the same key, only the first is kept. Here the text is its own key.
    leave_note(config.shm, config.position.rank, EventReason.SNAPSHOTS_DEGRADED, text, text)
    # After a restart, this training may have started over. The coordinator cannot notice that,
    # because it sees only the other training's steps.
    if report.level is ProtectionLevel.NONE and config.restore:
        text = f"A training got no saved state, so it may have started over. {report.text}"
        key = str(config.position.generation)
        leave_note(config.shm, config.position.rank, EventReason.STARTED_OVER, key, text)
    print(f"keepstep: Protection: {report.level}. {report.text}", file=sys.stderr, flush=True)


def _detect_and_mark_concurrent(config: RankConfig) -> bool:
    """Return whether another process may take this rank's snapshots while this one trains.

    If another process is training right now, mark this process's command as a secondary training:
    one that leaves the snapshots to another. The mark also holds after a restart.
    """
    from keepstep.rank.claim import is_worker
    from keepstep.rank.concurrent_trainings import is_secondary_training, mark_secondary_training

    if config.shm is None:
        return False
    # Marks are kept by command. A worker of multiprocessing has the command of its parent, so a
    # mark would take the snapshots from the parent too.
    if is_worker():
        return True
    with contextlib.suppress(OSError):
        status = _read_status(config)
        # Another process reports its steps on the status page, and its trainer has not returned.
        if is_reporting(status) and not status.has_left_trainer:
            mark_secondary_training()
            return True
    return is_secondary_training()


def _read_status(config: RankConfig) -> StatusView:
    with open_status_page(config) as status_page:
        return status_page.read()


def leave_trainer() -> None:
    """Note that a trainer's ``fit`` or ``train`` has returned.

    A script that makes no calls to KeepStep may then go without a step for any length of time.
    """
    unprotected_thread_ids.discard(threading.get_native_id())
    session = _find_session()
    if session:
        # ``is_unasked``: the script never called ``keepstep.start``, and the trainer's callback has
        # started the run. So the training ends with the trainer, and we let go of its models.
        if session.is_unasked:
            session.release_parts()
        session.leave_trainer()
    if os.environ.get("KEEPSTEP_SHM"):
        with contextlib.suppress(OSError, ValueError):  # the job's files are gone
            _end_step_down(read_environment())


def note_termination() -> None:
    """Note on the status page that a trainer's own handler has caught SIGTERM.

    The agent then knows that exit code 0 does not mean that the training has finished.
    """
    if os.environ.get("KEEPSTEP_SHM"):
        with (
            contextlib.suppress(OSError, ValueError),
            open_status_page(read_environment()) as status_page,
        ):
            status_page.mark_terminated()


def _end_step_down(config: RankConfig) -> None:
    """Note that a trainer without snapshots has returned.

    A plain loop that follows must then not inherit its protection level.
    """
    with open_status_page(config) as status_page:
        # If a training reports its steps, it has not stepped down.
        if status_page.read().reports_steps:
            return
        status_page.leave_trainer()
    # The step counter hooks PyTorch's optimizers. At the next update, it checks again whether the
    # job may train without snapshots.
    step_counter = sys.modules.get(STEP_COUNTER_MODULE)
    if step_counter:
        step_counter.check_next_update()


def _stop_reporting(config: RankConfig, report: ProtectionReport, has_abandoned: bool) -> None:
    """Publish the lower protection level, and show that this rank no longer reports steps.

    Raises StateError if the training would ignore a saved state, and ProtectionTooLow.
    """
    if config.shm is None:
        return
    with open_status_page(config) as status_page:
        status = status_page.read()
        # If the agent has offered a state to restore and no training has loaded it, this training
        # must not silently start over.
        has_used_state = status.restored_at or has_abandoned
        if config.restore and not has_used_state and _has_saved_state_for_next_training():
            raise StateError(STATE_IGNORED.format(step=config.restore.step, reason=report.reason))
        publish_protection(config, report)
        status_page.detach()


def _find_session() -> RankSession | None:
    """Return the session of this process's run, or None if no run has started."""
    run = getattr(sys.modules.get("keepstep.run"), "_started", None)
    return None if run is None else run._session


def open_stages() -> StageSequence:
    """End the current stage, and return this rank's stages: the trainings of its script.

    This also works before the process has joined the job, when it has no session yet.
    """
    # Import it here, because most scripts that step down never need it.
    from keepstep.rank.stages.sequence import StageSequence

    session = _find_session()
    if session:
        session.end_stage()
        return session.stages
    # Without a session, continue the stages that this rank's previous process has left, if any.
    config = read_environment()
    return StageSequence.take_over_or_exit(
        config, _read_status(config).started_at, store=None, warn=lambda *_: None
    )


def _has_saved_state_for_next_training() -> bool:
    """Whether the saved state is for the training that begins now, not a later or finished one."""
    stages = open_stages().read_unfinished()
    # A stage with this mark began after a training without snapshots, such as the one that begins
    # now.
    return bool(stages) and FOLLOWS_STEP_DOWN not in stages[0].rank_local.attached
