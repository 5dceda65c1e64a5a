"""Runs a call of ``fit`` with other arguments, and resumes one without snapshots from its backups.

Backups are weight files of Keras, and work on any backend. Keras's BackupAndRestore cannot tell one
fit from another, and forgets the seeds of layers such as Dropout. Importing this module loads no
framework.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.integrations.trainers.entry import describe_keras
from keepstep.integrations.trainers.fallback import CheckpointFallback, OwnCheckpoint
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.stages.caller import find_caller
from keepstep.run.step_down import leave_warning, step_down

if TYPE_CHECKING:
    from types import ModuleType

    import keras


@dataclass
class FitCall:
    """One call of Keras's ``fit``.

    ``package`` is keras or tf_keras. ``arguments`` has all of them by name, except for the model.
    """

    package: ModuleType
    fit: Callable[..., Any]
    model: keras.Model
    arguments: dict[str, Any]

    @property
    def callbacks(self) -> list[keras.callbacks.Callback]:
        return self._unnest(self.arguments["callbacks"])

    def _unnest(self, given: Any) -> list[keras.callbacks.Callback]:
        """Return a flat list for ``fit``'s argument ``callbacks``, which may be nested or None."""
        if isinstance(given, self.package.callbacks.CallbackList):
            return list(given.callbacks)
        if isinstance(given, dict):
            given = [given[key] for key in sorted(given)]
        if isinstance(given, list | tuple):
            return [callback for item in given for callback in self._unnest(item)]
        return [] if given is None else [given]

    def callbacks_of(self, class_name: str) -> list[keras.callbacks.Callback]:
        """Return the fit's callbacks of one of Keras's classes, such as "CSVLogger"."""
        return [
            callback
            for callback in self.callbacks
            if isinstance(callback, getattr(self.package.callbacks, class_name, ()))
        ]

    def run(self, **changes: Any) -> keras.callbacks.History:
        """Call the original ``fit``. ``changes`` replace some of the script's arguments."""
        return self.fit(self.model, **self.arguments | changes)

    def create_variables(self) -> None:
        """Train one batch, because layers and optimizers may create their variables only then.

        A restore must follow.
        """

        def stop(batch: int, logs: Any) -> None:
            self.model.stop_training = True

        stopper = self.package.callbacks.LambdaCallback(on_train_batch_end=stop)
        self.run(
            callbacks=[stopper],
            initial_epoch=0,
            epochs=1,
            validation_data=None,
            validation_split=0.0,
            verbose=0,
        )


def pick_numbers(logs: dict[str, Any] | None) -> dict[str, float]:
    """Return the numbers among the logs of a fit. Callbacks may add anything."""
    numbers = {}
    for name, value in (logs or {}).items():
        try:
            numbers[name] = float(value)
        except (TypeError, ValueError):
            continue
    return numbers


MAX_FITS = 20  # each one leaves its last weights behind
TIME_SHARE = 0.05  # that backups may take, unless the job sets checkpoint.snapshot_every_steps
_INEXACT = "A restart resumes after a saved epoch, but shuffling and most callbacks start over"
_fit_numbers = itertools.count(1)


def fit_with_backups(call: FitCall, obstacle: ProtectionReport) -> keras.callbacks.History:
    """Run a fit that gets no snapshots because of ``obstacle``, with backups if possible."""
    root = os.environ.get("KEEPSTEP_CHECKPOINT_DIR")
    if not root or read_environment().position.world_size > 1 or next(_fit_numbers) > MAX_FITS:
        limit = f"It backs up only the first {MAX_FITS} fits of a job with one rank"
        step_down(replace(obstacle, reason=f"{obstacle.reason}. {limit}"))
        return call.run()
    caller = find_caller(describe_keras(call.model, call.arguments["batch_size"]))
    fallback = CheckpointFallback(caller, is_writer=True)
    report = fallback.take_over(replace(obstacle, reason=f"{obstacle.reason}. {_INEXACT}"))
    step_down(report, caller)
    return _FitBackups(call, fallback, Path(root, "keras-backups")).fit()


def tolerate_torn_backup(begin: Callable[[Any], None], logs: Any = None) -> None:
    """Wrap ``on_train_begin`` of the script's BackupAndRestore.

    Otherwise a kill during its save would fail every restart.
    """
    try:
        begin(logs)
    except (OSError, KeyError, json.JSONDecodeError) as error:
        leave_warning(
            EventReason.STARTED_OVER,
            f"BackupAndRestore cannot read its backup, so training goes on without it: {error!r}",
        )


class _FitBackups:
    """Runs one fit, backs up its weights after epochs, and resumes from the newest backup."""

    def __init__(self, call: FitCall, fallback: CheckpointFallback, folder: Path) -> None:
        self._call = call
        self._fallback = fallback
        self._folder = folder
        self._epoch_logs: list[tuple[int, dict[str, float]]] = []  # of each finished epoch
        self._next_backup_at = 0.0

    def fit(self) -> keras.callbacks.History:
        """Train the epochs that are left, and return a history that includes the restored ones."""
        call = self._call
        backups = self._fallback.list_checkpoints()
        next_epoch = self._load(backups[0]) if backups else call.arguments["initial_epoch"]
        restored_logs = list(self._epoch_logs)
        if backups and next_epoch >= call.arguments["epochs"]:
            # Some versions of Keras fail in a fit without epochs.
            history = call.package.callbacks.History()
            call.model.history = history
            history.set_model(call.model)
            history.on_train_begin()
        else:
            saver = call.package.callbacks.LambdaCallback(on_epoch_end=self._end_epoch)
            history = call.run(callbacks=[*call.callbacks, saver], initial_epoch=next_epoch)
            self._save(next_epoch=call.arguments["epochs"])
        self._fallback.finish()
        for epoch, logs in reversed(restored_logs):
            history.epoch.insert(0, epoch)
            for name, value in logs.items():
                history.history.setdefault(name, []).insert(0, value)
        return history

    def _load(self, backup: OwnCheckpoint) -> int:
        """Load a backup, and return the epoch that follows it."""
        call = self._call
        details = backup.details
        call.create_variables()
        call.model.load_weights(backup.path)
        for variable, seed in zip(self._list_seeds(), details["seeds"], strict=False):
            variable.assign(seed)
        for generator, state in zip(self._list_generators(), details["generators"], strict=False):
            generator.set_state(sys.modules["torch"].ByteTensor(state))
        for saver, best in zip(call.callbacks_of("ModelCheckpoint"), details["best"], strict=False):
            saver.best = best  # otherwise a worse model would replace the best one
        for logger in call.callbacks_of("CSVLogger"):
            logger.append = True  # otherwise it would overwrite the rows of the earlier epochs
        self._epoch_logs = details["logs"]
        print(f"keepstep: This fit resumes from {backup.path}", file=sys.stderr, flush=True)
        return int(details["next_epoch"])

    def _list_seeds(self) -> list[keras.Variable]:
        weight_ids = set(map(id, self._call.model.weights))
        return [each for each in self._call.model.variables if id(each) not in weight_ids]

    def _list_generators(self) -> list[Any]:
        """Return torch's global generators on that backend, because Dropout draws from them."""
        if self._call.package.backend.backend() != "torch":
            return []
        torch = sys.modules["torch"]
        return [torch.default_generator, *torch.cuda.default_generators]

    def _end_epoch(self, epoch: int, logs: dict[str, Any]) -> None:
        self._epoch_logs.append((epoch, pick_numbers(logs)))
        is_last = self._call.model.stop_training or epoch + 1 == self._call.arguments["epochs"]
        is_due = time.monotonic() >= self._next_backup_at or read_environment().snapshot_every
        if is_due and not is_last:  # ``fit`` saves the final backup
            self._save(next_epoch=epoch + 1)

    def _save(self, next_epoch: int) -> None:
        """Write a backup, and schedule the next so that backups take TIME_SHARE of the time."""
        started_at = time.monotonic()
        older = self._fallback.list_checkpoints()
        path = self._folder / f"{uuid.uuid4().hex}.weights.h5"
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            self._call.model.save_weights(str(path))
            with path.open("rb") as file:
                os.fsync(file)
            savers = self._call.callbacks_of("ModelCheckpoint")
            details = {
                "next_epoch": next_epoch,
                "logs": list(self._epoch_logs),
                "seeds": [variable.numpy().tolist() for variable in self._list_seeds()],
                "generators": [each.get_state().tolist() for each in self._list_generators()],
                "best": [None if saver.best is None else float(saver.best) for saver in savers],
            }
            self._fallback.add(path, details)
            for backup in older[1:]:
                os.unlink(backup.path)
        except Exception as error:  # the script has not asked for backups
            level = ProtectionLevel.OWN_CHECKPOINTS if older else ProtectionLevel.NONE
            reason = f"A backup of this fit failed: {error!r}"
            step_down(
                ProtectionReport(level, reason, "Check the storage, and try model.save_weights")
            )
        self._next_backup_at = started_at + (time.monotonic() - started_at) / TIME_SHARE
