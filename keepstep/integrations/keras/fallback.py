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
from typing import Any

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

MAX_FITS = 20  # each one leaves its last weights behind
KEPT_BACKUPS = 2
TIME_SHARE = 0.05  # that backups may take, unless the job sets checkpoint.snapshot_every_steps
_WEIGHTS = "model.weights.h5"
_PROGRESS = "progress.json"
_INEXACT = (
    "A restart resumes after a saved epoch, but the order of the data, "
    "random numbers and most callbacks start over"
)
_fits: Counter[str] = Counter()  # by place in the script


def fit_with_backups(
    call: FitCall,
    obstacle: ProtectionReport,
    announce: Callable[[ProtectionReport], None] = step_down,
) -> Any:
    """Step down because of ``obstacle``, and return the result of the fit."""
    root = os.environ.get("KEEPSTEP_CHECKPOINT_DIR")
    if not root or read_environment().place.world_size > 1 or _fits.total() >= MAX_FITS:
        reason = (
            f"{obstacle.reason}. It backs up only the first {MAX_FITS} fits of a job with one rank"
        )
        announce(ProtectionReport(ProtectionLevel.NONE, reason, obstacle.remedy))
        return call.run()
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
    """Return the same name after a restart, unless the script has resumed by itself and asks for
    other epochs.
    """
    key = find_caller().key
    name = (
        f"{key.command}{key.place}{key.loops}"
        f"-{call.arguments['initial_epoch']}-{call.arguments['epochs']}"
    )
    _fits[name] += 1
    return f"{name}-{_fits[name]}"


def tolerate_torn_backup(begin: Any, logs: Any = None) -> None:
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
    """The coordinator cannot notice it, because such a fit may show no steps."""
    print(f"keepstep: {text}", file=sys.stderr, flush=True)
    environment = read_environment()
    if environment.shm:
        leave_note(
            environment.shm,
            environment.place.rank,
            EventReason.STARTED_OVER,
            str(environment.place.generation),
            text,
        )


class _FitBackups:
    """Each backup is a numbered folder, which gets its name only when it is complete."""

    def __init__(self, call: FitCall, folder: Path) -> None:
        self._call = call
        self._folder = folder
        self._writer = [
            os.environ.get(f"KEEPSTEP_{name}") for name in ("JOB_ID", "ATTEMPT", "GENERATION")
        ]
        self._logs: list[tuple[int, dict[str, Any]]] = []  # of each finished epoch
        self._due_at = 0.0
        self._hyperparameters = (
            describe_keras(call.model, call.arguments["batch_size"]).hashes
            if find_caller().key.place
            else ""
        )

    def fit(self) -> Any:
        call = self._call
        warn_if_place_resumed()
        self._pass_other_trials()
        is_finished = self._restore()
        earlier = list(self._logs)
        if is_finished:
            history = call.model.history = call.package.callbacks.History()
            history.set_model(call.model)
            history.on_train_begin()
        else:
            saver = call.package.callbacks.LambdaCallback(on_epoch_end=self._end_epoch)
            first_epoch = earlier[-1][0] + 1 if earlier else call.arguments["initial_epoch"]
            history = call.run(callbacks=[*call.callbacks, saver], initial_epoch=first_epoch)
            self._save(is_finished=True)
        for epoch, logs in reversed(earlier):
            history.epoch.insert(0, epoch)
            for name, value in logs.items():
                history.history.setdefault(name, []).insert(0, value)
        return history

    def _pass_other_trials(self) -> None:
        """Take the first folder that has no backup with other hyperparameters."""
        first = self._folder
        number = 0
        names = []
        while differences := self._compare_newest():
            number = number + 1
            names = differences
            self._folder = first.with_name(f"{first.name}.{number}")
        if names and is_restart() and not self._folder.exists():
            _warn_started_over(
                OTHER_TRIAL.format(label=find_caller().label, names=", ".join(names))
            )

    def _compare_newest(self) -> list[str]:
        for backup in self._list_backups():
            with contextlib.suppress(OSError, ValueError, KeyError):  # ``_restore`` reports it
                progress = json.loads((backup / _PROGRESS).read_text())
                is_retry = progress["writer"][0] != self._writer[0]  # it changes values on purpose
                return (
                    []
                    if is_retry
                    else find_differences(self._hyperparameters, progress["hyperparameters"])
                )
        return []

    def _list_backups(self) -> list[Path]:
        """Return the newest first."""
        return sorted(self._folder.glob("[0-9]*"), reverse=True)

    def _restore(self) -> bool:
        """Load the newest readable backup, and return whether its fit had finished.

        Raises StateError if there are only others.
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
        if self._folder.exists():
            _warn_started_over(
                "A fit started over, because it had no backup yet. "
                "Backups follow only whole epochs, so use shorter ones"
            )
        with contextlib.suppress(OSError):  # the first backup reports it
            self._folder.mkdir(parents=True, exist_ok=True)
        return False

    def _load(self, backup: Path) -> bool:
        call = self._call
        progress = json.loads((backup / _PROGRESS).read_text())
        if progress["writer"] == self._writer:  # not a restart: the job runs the same command twice
            return False
        note_own_resume()
        call.create_variables()
        call.model.load_weights(str(backup / _WEIGHTS))
        self._logs = progress["logs"]
        for saver, best in zip(
            call.callbacks_of("ModelCheckpoint"), progress["best"], strict=False
        ):
            saver.best = best  # otherwise a worse model would replace the best one
        for logger in call.callbacks_of("CSVLogger"):
            logger.append = True
        print(
            f"keepstep: Resuming this fit after {len(self._logs)} epochs, from {backup}", flush=True
        )
        return bool(progress["is_finished"])

    def _end_epoch(self, epoch: int, logs: dict[str, Any]) -> None:
        self._logs.append((epoch, dict(logs)))
        is_last = self._call.model.stop_training or epoch + 1 == self._call.arguments["epochs"]
        if not is_last and (time.monotonic() >= self._due_at or read_environment().snapshot_every):
            self._save(is_finished=False)

    def _save(self, is_finished: bool) -> None:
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
        self._due_at = begun + (time.monotonic() - begun) / TIME_SHARE

    def _write(self, is_finished: bool) -> None:
        draft = self._folder / "draft"
        older = self._list_backups()
        draft.mkdir(parents=True, exist_ok=True)
        self._call.model.save_weights(str(draft / _WEIGHTS))
        best = [saver.best for saver in self._call.callbacks_of("ModelCheckpoint")]
        progress = {
            "writer": self._writer,
            "is_finished": is_finished,
            "logs": self._logs,
            "best": best,
        }
        progress["hyperparameters"] = self._hyperparameters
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
