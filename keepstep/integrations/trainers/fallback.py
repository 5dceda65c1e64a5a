"""How a training of transformers, Lightning or Keras *steps down*: it gives up its snapshots.

Its last snapshot stays. A restart resumes from that, until the trainer has written a checkpoint of
its own. A *stage* is one of a job's trainings. Importing this module loads no framework.

A file records the step-down for later starts. Otherwise a restart could give the training another
training's state, or a snapshot that is older than its own checkpoint.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, astuple, dataclass
from hashlib import blake2b
from typing import TYPE_CHECKING

from keepstep.integrations.trainers.support import next_training_key
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.node_files import write_atomically
from keepstep.protocol.notes import leave_note
from keepstep.protocol.protection import ProtectionReport
from keepstep.protocol.rank_config import read_environment
from keepstep.rank.concurrent_trainings import find_records_folder
from keepstep.rank.stages.caller import find_caller
from keepstep.rank.stages.sequence import BY_ORDER, TooManyTrainings
from keepstep.rank.step_down import open_stages, step_down
from keepstep.reasons import EventReason
from keepstep.snapshot.writing.admission import NoRoomForSnapshots
from keepstep.state.stage_hyperparameters import HyperparameterHashes
from keepstep.state.stage_keys import StageKey
from keepstep.state.tree import CAPTURE_ERRORS, StateError

if TYPE_CHECKING:
    from keepstep.rank.session import RankSession

_ENDED = (
    "The snapshots of this training end at its step {step}. "
    "A failure repeats all later steps, unless it has its own checkpoints. {}"
)
_resumed_places: set[str] = set()  # where in the script a training has resumed by itself


@dataclass
class StepDownRecord:
    """Why a training has given up its snapshots."""

    reason: str
    remedy: str
    saved_stage: list[str] | None  # the fields of its StageKey, if it has a snapshot


class StepDownHandler:
    """Lets one call of ``fit`` or ``train`` give up its snapshots.

    ``key`` names the call across restarts.
    """

    def __init__(self, hyperparameters: HyperparameterHashes | None = None) -> None:
        self.hyperparameters = hyperparameters or HyperparameterHashes()
        # Hyperparameters tell the trials of a search apart. They go into the key only if a saved
        # state with other values would be refused.
        must_match = self.hyperparameters.must_match(read_environment().position.world_size)
        self.key = next_training_key(self.hyperparameters.hashes if must_match else "")
        warn_if_place_resumed()
        self.has_abandoned = False
        # This training records its step-down in a file named after its key. Outside of a job, both
        # the folder and the file are None.
        folder = find_records_folder()
        self._record_file = (
            folder and folder / blake2b(self.key.encode(), digest_size=8).hexdigest()
        )
        # These two numbers differ after each restart, so they show whether a record is from before
        # one.
        self._this_start = [
            os.environ.get(f"KEEPSTEP_{name}") for name in ("ATTEMPT", "GENERATION")
        ]

    @contextmanager
    def guard(self, session: RankSession, fall_back: Callable[[str, str], None]) -> Iterator[None]:
        """Surround a restore or a step, and step down if it finds that the state cannot be saved.

        To step down, end the stage, and call ``fall_back`` with reason and remedy. If training must
        not go on, for example because it would lose its saved state, raise the error instead.
        """
        # With this flag, the rank also follows if another rank steps down.
        session.snapshots.steps_down_on_error = True
        try:
            yield
        except (*CAPTURE_ERRORS, PatchMismatch) as error:
            if not session.may_abandon_stage(error):
                raise
            fall_back(*self._abandon(session, error))

    def _abandon(self, session: RankSession, error: Exception) -> tuple[str, str]:
        """End the snapshots because of ``error``, and record why. Return (reason, remedy).

        If the training already has a snapshot, that one stays. The record then names its stage, so
        that a restart can resume from it or pass over it.
        """
        # Our own errors explain themselves in their first line. For others, show the type too.
        cause = (
            str(error).partition("\n")[0]
            if isinstance(error, StateError | PatchMismatch)
            else repr(error)
        )
        reason = f"KeepStep cannot save the trainer's state ({cause})"
        remedy = _suggest_remedy(error)
        # This is how many steps the last snapshot holds, or 0 without one.
        saved_steps = session.abandon_stage()
        self.has_abandoned = True
        saved_stage = None
        if saved_steps:
            session.warn(
                EventReason.SNAPSHOTS_DEGRADED,
                self.key,
                _ENDED.format(f"{reason}. {remedy}", step=saved_steps),
            )
            saved_stage = list(astuple(session.stages.caller.key))
        self._record(StepDownRecord(reason, remedy, saved_stage))
        return reason, remedy

    def _record(self, abandonment: StepDownRecord) -> None:
        """Write the record for later starts, together with the numbers of this start."""
        if self._record_file:
            # Several ranks may write the same record, so each has its own temporary file.
            draft = self._record_file.with_suffix(f".{os.environ.get('KEEPSTEP_RANK', 0)}")
            with suppress(OSError):  # a restart then tries snapshots again
                draft.parent.mkdir(exist_ok=True)
                text = json.dumps([self._this_start, asdict(abandonment)])
                write_atomically(self._record_file, text.encode(), draft=draft)

    def recall(self) -> StepDownRecord | None:
        """Return what this training has recorded before the restart, or None.

        Ranks on other nodes may not find the record.
        """
        with suppress(OSError, ValueError, TypeError):
            if self._record_file:
                start, fields = json.loads(self._record_file.read_text())
                # A record from this very start is not from before a restart.
                return None if start == self._this_start else StepDownRecord(**fields)
        return None

    def repeat(self, earlier: StepDownRecord, has_checkpoint: bool) -> bool:
        """After a restart, return whether the training steps down again, as it did ``earlier``.

        ``has_checkpoint`` says that the trainer can resume from a checkpoint of its own. If it
        cannot, but the training has left a snapshot, return False so that it resumes from that.
        """
        if earlier.saved_stage:
            if not has_checkpoint:
                return False
            # Resume from the trainer's checkpoint, which is newer than the last snapshot. Skip the
            # saved stage, so that no later training gets its state.
            open_stages().skip(StageKey(*earlier.saved_stage))
        self.has_abandoned = True
        return True

    def announce(self, report: ProtectionReport) -> None:
        """Announce that this training runs without snapshots. See ``step_down``."""
        step_down(report, has_abandoned=self.has_abandoned)


def note_own_resume() -> None:
    """Record that a training without snapshots resumes at this place in the script."""
    _resumed_places.add(find_caller().key.place)


def warn_if_place_resumed() -> None:
    """Warn if an earlier training has resumed by itself at this same call site in the script.

    The script then trains several times here, as a hyperparameter search does. So the state that
    was loaded may belong to another trial. Call this when a training begins.
    """
    if not _resumed_places:
        return
    caller = find_caller()
    config = read_environment()
    place = caller.key.place
    if place and place in _resumed_places and config.shm:
        # The agent turns the note into an event. Its key begins with the call site, so that each
        # site warns once. BY_ORDER is the text of the warning.
        leave_note(
            config.shm,
            config.position.rank,
            EventReason.STATE_CHANGED,
            place + BY_ORDER,
            BY_ORDER.format(label=caller.label),
        )


def _suggest_remedy(error: Exception) -> str:
    """Return advice for the user, to follow "KeepStep cannot save the trainer's state"."""
    if isinstance(error, TooManyTrainings):
        return "Use a sweep, or call keepstep.start() and add KeepStep's callback"
    if isinstance(error, NoRoomForSnapshots):
        return "Enlarge shared memory"
    if isinstance(error, StateError):
        return "Keep only tensors and plain values in it"
    return "Use another version of that library, or the newest KeepStep"
