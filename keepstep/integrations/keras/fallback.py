"""Resumes a ``fit`` without snapshots from Keras's own weight files, on any backend.

Importing it loads no framework. It saves what BackupAndRestore saves. But that callback overwrites
its only backup in place, and cannot tell one fit from another.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.integrations.keras.fit_call import FitCall
from keepstep.integrations.trackers.identity import is_restart
from keepstep.integrations.trainers.fallback import note_own_resume, warn_if_place_resumed
from keepstep.integrations.trainers.hyperparameters import describe_keras
from keepstep.protocol.notes import leave_note
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import read_environment
from keepstep.rank.concurrent_trainings import AMBIGUOUS, has_twin
from keepstep.rank.stages.caller import find_caller
from keepstep.rank.stages.sequence import OTHER_TRIAL
from keepstep.rank.step_down import step_down
from keepstep.reasons import EventReason
from keepstep.state.stage_hyperparameters import find_differences
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    import keras

MAX_FITS = 20  # each one leaves its last weights behind
KEPT_BACKUPS = 2
TIME_SHARE = 0.05  # that backups may take, unless the job sets checkpoint.snapshot_every_steps
_WEIGHTS = "model.weights.h5"
_PROGRESS = "progress.json"
_INEXACT = (
    "A restart resumes after a saved epoch, but the order of the data, "
    "random numbers and most callbacks start over"
)
_fit_counts: Counter[str] = Counter()  # by place in the script


def fit_with_backups(
    call: FitCall,
    obstacle: ProtectionReport,
    announce: Callable[[ProtectionReport], None] = step_down,
) -> keras.callbacks.History:
    """Run a fit that gets no snapshots because of ``obstacle``, with backups if it can have them.

    ``announce`` reports the protection that is left.
    """
    root = os.environ.get("KEEPSTEP_CHECKPOINT_DIR")
    if not root or read_environment().position.world_size > 1 or _fit_counts.total() >= MAX_FITS:
        reason = (
            f"{obstacle.reason}. It backs up only the first {MAX_FITS} fits of a job with one rank"
        )
        announce(ProtectionReport(ProtectionLevel.NONE, reason, obstacle.remedy))
        return call.run()
    # Another process runs the same command, so a restart could mix up their backups.
    if has_twin():
        announce(
            ProtectionReport(
                ProtectionLevel.NONE, f"{obstacle.reason}. {AMBIGUOUS}", obstacle.remedy
            )
        )
        return call.run()
    announce(replace(obstacle, reason=f"{obstacle.reason}. {_INEXACT}"))
    return _FitBackups(call, Path(root, "keras-backups", _name_fit(call))).fit()


def _name_fit(call: FitCall) -> str:
    """Return the name of the folder for this fit's backups, and count the fit.

    It is the same after a restart, unless the script resumes by itself and asks for other epochs.
    """
    # These are hashes of the command, the calling line, and the values of the loops around it.
    key = find_caller().key
    name = (
        f"{key.command}{key.place}{key.loops}"
        f"-{call.arguments['initial_epoch']}-{call.arguments['epochs']}"
    )
    _fit_counts[name] += 1
    return f"{name}-{_fit_counts[name]}"


def tolerate_torn_backup(begin: Callable[[Any], None], logs: Any = None) -> None:
    """Wrap ``on_train_begin`` of the script's BackupAndRestore.

    Otherwise a kill during its save would fail every restart.
    """
    try:
        begin(logs)
    except (OSError, KeyError, json.JSONDecodeError) as error:
        _warn_started_over(
            f"BackupAndRestore cannot read its backup, so training goes on without it: {error!r}"
        )


def _warn_started_over(text: str) -> None:
    """Report that a fit lost its progress.

    The coordinator cannot notice that by itself, because such a fit may show no steps.
    """
    print(f"keepstep: {text}", file=sys.stderr, flush=True)
    config = read_environment()
    if config.shm:
        leave_note(
            config.shm,
            config.position.rank,
            EventReason.STARTED_OVER,
            str(config.position.generation),
            text,
        )


class _FitBackups:
    """Runs one fit, backs up its weights after epochs, and resumes from the newest backup.

    Each backup is a numbered folder, which gets its name only when it is complete.
    """

    def __init__(self, call: FitCall, folder: Path) -> None:
        self._call = call
        self._folder = folder
        # Each backup records which start of which job wrote it.
        self._writer = [
            os.environ.get(f"KEEPSTEP_{name}") for name in ("JOB_ID", "ATTEMPT", "GENERATION")
        ]
        self._epoch_logs: list[tuple[int, dict[str, Any]]] = []  # of each finished epoch
        self._next_backup_at = 0.0
        # Hyperparameters tell the trials of a search apart. ``place`` is empty if the user has
        # named the fit in KEEPSTEP_STAGE, and then that name alone identifies it.
        self._hyperparameters = (
            describe_keras(call.model, call.arguments["batch_size"]).hashes
            if find_caller().key.place
            else ""
        )

    def fit(self) -> keras.callbacks.History:
        """Train the epochs that are left, and return a history that includes the restored ones."""
        call = self._call
        # If an earlier fit has resumed at this line of the script, it may have been another trial.
        warn_if_place_resumed()
        self._choose_folder()
        is_finished = self._restore()
        restored_logs = list(self._epoch_logs)
        if is_finished:
            # Do not call Keras at all. Build the empty history that its ``fit`` would begin with.
            history = call.package.callbacks.History()
            call.model.history = history
            history.set_model(call.model)
            history.on_train_begin()
        else:
            saver = call.package.callbacks.LambdaCallback(on_epoch_end=self._end_epoch)
            first_epoch = call.arguments["initial_epoch"]
            if restored_logs:
                last_epoch, _ = restored_logs[-1]
                first_epoch = last_epoch + 1
            history = call.run(callbacks=[*call.callbacks, saver], initial_epoch=first_epoch)
            self._save(is_finished=True)
        for epoch, logs in reversed(restored_logs):
            history.epoch.insert(0, epoch)
            for name, value in logs.items():
                history.history.setdefault(name, []).insert(0, value)
        return history

    def _choose_folder(self) -> None:
        """Take the first folder that has no backup with other hyperparameters.

        Such a backup belongs to another trial of a search. The folders are NAME, NAME.1, NAME.2...
        """
        first_folder = self._folder
        number = 0
        changed_names = []
        while differences := self._find_changed_hyperparameters():
            number = number + 1
            changed_names = differences
            self._folder = first_folder.with_name(f"{first_folder.name}.{number}")
        if changed_names and is_restart() and not self._folder.exists():
            _warn_started_over(
                OTHER_TRIAL.format(label=find_caller().label, names=", ".join(changed_names))
            )

    def _find_changed_hyperparameters(self) -> list[str]:
        """Return the names of the hyperparameters that differ in the newest readable backup."""
        for backup in self._list_backups():
            with contextlib.suppress(OSError, ValueError, KeyError):  # ``_restore`` reports it
                progress = json.loads((backup / _PROGRESS).read_text())
                # ``writer`` is [job id, attempt, generation]. If another job wrote the backup, this
                # job is its retry, which may change values on purpose.
                is_retry = progress["writer"][0] != self._writer[0]
                if is_retry:
                    return []
                return find_differences(self._hyperparameters, progress["hyperparameters"])
        return []

    def _list_backups(self) -> list[Path]:
        """Return the newest first."""
        return sorted(self._folder.glob("[0-9]*"), reverse=True)

    def _restore(self) -> bool:
        """Load the newest readable backup, and return whether its fit had finished.

        Raises StateError if there are backups, but none is readable.
        """
        backups = self._list_backups()
        for backup in backups:
            try:
                return self._load(backup)
            except (OSError, ValueError, KeyError) as error:
                print(
                    f"keepstep: Cannot load the backup {backup}: {error!r}",
                    file=sys.stderr,
                    flush=True,
                )
        if backups:
            raise StateError(
                f"fit: no backup in {self._folder} can be loaded. The log says why. "
                "To start over, delete that folder"
            )
        # Each start creates the folder, at the end of this method. So if it exists without a
        # backup, an earlier start has ended before its first one.
        if self._folder.exists():
            _warn_started_over(
                "A fit started over, because it had no backup yet. "
                "Backups follow only whole epochs, so use shorter ones"
            )
        with contextlib.suppress(OSError):  # the first backup will report the error
            self._folder.mkdir(parents=True, exist_ok=True)
        return False

    def _load(self, backup: Path) -> bool:
        """Load one backup, and return whether its fit had finished."""
        call = self._call
        progress = json.loads((backup / _PROGRESS).read_text())
        # The job has not restarted since it wrote the backup. It runs the same command twice,
        # and the second run must train too.
        if progress["writer"] == self._writer:
            return False
        # A later fit at the same line then warns that it may be another trial of a search.
        note_own_resume()
        # This trains one batch, so that the optimizer has variables to load into.
        call.create_variables()
        call.model.load_weights(str(backup / _WEIGHTS))
        self._epoch_logs = progress["logs"]
        for saver, best in zip(
            call.callbacks_of("ModelCheckpoint"), progress["best"], strict=False
        ):
            saver.best = best  # otherwise a worse model would replace the best one
        for logger in call.callbacks_of("CSVLogger"):
            # Otherwise the logger would overwrite the rows of the earlier epochs.
            logger.append = True
        print(
            f"keepstep: Resuming this fit after {len(self._epoch_logs)} epochs, from {backup}",
            flush=True,
        )
        return bool(progress["is_finished"])

    def _end_epoch(self, epoch: int, logs: dict[str, Any]) -> None:
        """Keep a finished epoch's logs, and write a backup if one is due."""
        self._epoch_logs.append((epoch, dict(logs)))
        is_last = self._call.model.stop_training or epoch + 1 == self._call.arguments["epochs"]
        if is_last:  # ``fit`` saves the final backup
            return
        # Backups are normally spaced out to limit their cost. If the job sets a fixed snapshot
        # interval in place of "auto", back up after every epoch.
        if time.monotonic() >= self._next_backup_at or read_environment().snapshot_every:
            self._save(is_finished=False)

    def _save(self, is_finished: bool) -> None:
        """Write a backup, and schedule the next so that backups take ``TIME_SHARE`` of the time."""
        begun = time.monotonic()
        try:
            self._write(is_finished)
        except Exception as error:
            # The script has not asked for backups, so it must not fail because of them.
            level = (
                ProtectionLevel.OWN_CHECKPOINTS if self._list_backups() else ProtectionLevel.NONE
            )
            step_down(
                ProtectionReport(
                    level,
                    f"A backup of this fit failed: {error!r}",
                    "Check the storage, and try model.save_weights",
                )
            )
        self._next_backup_at = begun + (time.monotonic() - begun) / TIME_SHARE

    def _write(self, is_finished: bool) -> None:
        """Write a backup into a draft folder, give it the next number, and delete the old ones.

        The files are on disk before the rename, so a crash leaves no numbered folder that is
        incomplete.
        """
        draft = self._folder / "draft"
        older = self._list_backups()
        draft.mkdir(parents=True, exist_ok=True)
        self._call.model.save_weights(str(draft / _WEIGHTS))
        best = [saver.best for saver in self._call.callbacks_of("ModelCheckpoint")]
        progress = {
            "writer": self._writer,
            "is_finished": is_finished,
            "logs": self._epoch_logs,
            "best": best,
            "hyperparameters": self._hyperparameters,
        }
        (draft / _PROGRESS).write_text(json.dumps(progress, default=_to_json))
        for name in (_WEIGHTS, _PROGRESS):
            with (draft / name).open("rb") as file:
                os.fsync(file)
        number = int(older[0].name) + 1 if older else 1
        draft.rename(self._folder / f"{number:09d}")
        for backup in older[KEPT_BACKUPS - 1 :]:
            shutil.rmtree(backup, ignore_errors=True)


def _to_json(value: Any) -> Any:
    """Convert an entry of the logs. Callbacks may add anything."""
    with contextlib.suppress(AttributeError):
        return value.tolist()
    with contextlib.suppress(AttributeError):
        return value.numpy().tolist()
    return str(value)
