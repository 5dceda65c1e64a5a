"""Resumes a fit that KeepStep cannot snapshot from the newest checkpoint that Lightning wrote for
it.

A folder may hold the checkpoints of other runs, and loggers and Hydra choose a new one at each
start. So we record what each fit writes.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from functools import cache, partial
from inspect import signature
from pathlib import Path
from typing import Any

from fsspec.core import url_to_fs

from keepstep.integrations.lightning.checkpoint_files import is_intact
from keepstep.integrations.lightning.import_names import FINDERS, callback_class
from keepstep.integrations.trackers.identity import is_restart
from keepstep.integrations.trackers.lightning_csv import (
    LogPositions,
    read_log_positions,
    rewind_logs,
)
from keepstep.integrations.trainers.fallback import StepDownHandler, note_own_resume
from keepstep.integrations.trainers.support import TrainerPatches, Unsupported
from keepstep.patches.lightning import OWN_RESUME, SEARCH
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.rank.claim import is_worker
from keepstep.rank.concurrent_trainings import AMBIGUOUS, has_twin
from keepstep.state.stage_hyperparameters import HyperparameterHashes


@dataclass
class WrittenCheckpoint:
    path: str
    fit: str  # empty if no fit can resume from it
    folders: dict[str, str]  # of the ModelCheckpoints, by ``state_key``
    logs: LogPositions
    refusal: tuple[str, str]  # why the fit has no snapshots, and the remedy


class CheckpointFit:
    """The fallback for one call of ``fit``.

    All ranks must create it together. It takes over at once if it did so before the restart.
    """

    def __init__(
        self, trainer: Any, patches: TrainerPatches, hyperparameters: HyperparameterHashes
    ) -> None:
        self.refusal: Unsupported | None = None  # None until it takes over
        self.step_down = StepDownHandler(hyperparameters)
        self._trainer, self._patches, self._key = trainer, patches, self.step_down.key
        self._resumed: WrittenCheckpoint | None = None
        self._recent: list[WrittenCheckpoint] = []  # since the last batch began
        self._reads = 0  # of checkpoints, by Lightning
        self._is_announced = False
        # Why a restart would start over, and the remedy.
        self._obstacle: tuple[str, str] | None = None
        if is_restart():
            self._take_over_again()

    def _take_over_again(self) -> None:
        written = [] if has_twin() else [each for each in _read_journal() if each.fit == self._key]
        earlier, written = self._trainer.strategy.broadcast((self.step_down.recall(), written))
        newest = self._find_loadable(written)
        if earlier and self.step_down.repeat(earlier, has_checkpoint=newest is not None):
            self.take_over(Unsupported(earlier.reason, earlier.remedy))
        elif written and not earlier:
            self.take_over(Unsupported(*written[-1].refusal))
        else:
            return
        if newest:
            self._resumed = newest
            self._obstacle = None
            note_own_resume()
            self._patches.wrap(
                OWN_RESUME,
                self._trainer._checkpoint_connector,
                resume_start=partial(self._read_checkpoint, newest),
            )
        elif written:
            self._obstacle = (
                f"Not all ranks can read its checkpoint {written[-1].path}",
                "Keep checkpoints on a shared file system",
            )
        self.announce()

    def take_over(self, refusal: Unsupported) -> None:
        self.refusal = refusal
        for callback in self._trainer.callbacks:
            if any(callback_class(callback, name) for name in FINDERS):
                self._patches.wrap(SEARCH, callback, on_fit_start=self._search)
        if is_worker() or has_twin():
            self._obstacle = AMBIGUOUS, refusal.remedy
            return
        try:
            OWN_RESUME.check(Trainer=self._trainer)
        except PatchMismatch as mismatch:
            self._obstacle = (
                f"KeepStep cannot pass it a checkpoint either: {mismatch}",
                refusal.remedy,
            )
            return
        if not any(map(_saves_training, self._trainer.checkpoint_callbacks)):
            self._obstacle = (
                "The trainer saves no checkpoint to resume from",
                "Add a ModelCheckpoint without save_weights_only",
            )
        self._patches.wrap(
            OWN_RESUME, self._trainer.strategy, save_checkpoint=self._write_checkpoint
        )
        _watch_later_writes(self._trainer.__class__)

    def announce(self) -> None:
        """Lower the job's protection if the fallback has taken over, and record checkpoints from
        now on.
        """
        if self._is_announced or self.refusal is None:
            return
        self._is_announced = True
        if self._obstacle:
            obstacle, remedy = self._obstacle
            self.step_down.announce(
                ProtectionReport(ProtectionLevel.NONE, f"{self.refusal.reason}. {obstacle}", remedy)
            )
        else:
            self.step_down.announce(
                ProtectionReport(
                    ProtectionLevel.OWN_CHECKPOINTS, self.refusal.reason, self.refusal.remedy
                )
            )

    def _search(self, search: Any, *args: Any) -> None:
        counting = sys.modules.get("keepstep.frameworks.pytorch.monitoring.step_counter")
        with counting.pause_counting() if counting else nullcontext():
            search(*args)
        # The finder's checkpoint has displaced ours, so Lightning would begin at epoch 0.
        if self._resumed and self._reads > 1:
            self._reads = 0
            self._trainer._checkpoint_connector.restore(self._resumed.path)

    def note_logs(self) -> None:
        """Record the log positions for the recent checkpoints. Call it between batches.

        Lightning logs a step or an epoch only after it has written its checkpoint.
        """
        for checkpoint in self._recent:
            checkpoint.logs = read_log_positions(self._trainer)
            _record(checkpoint)
        self._recent.clear()

    def _find_loadable(self, written: list[WrittenCheckpoint]) -> WrittenCheckpoint | None:
        """Return the newest checkpoint that all ranks can load."""
        trainer = self._trainer
        for checkpoint in reversed(written):
            if trainer.strategy.reduce_boolean_decision(
                _is_loadable(checkpoint.path, trainer.world_size)
            ):
                return checkpoint
        return None

    def _read_checkpoint(
        self, checkpoint: WrittenCheckpoint, read: Any, path: Any = None, *args: Any, **options: Any
    ) -> None:
        self._reads += 1
        if self._reads > 1:  # only the first one is the fit's ckpt_path
            read(path, *args, **options)
            return
        for callback in self._trainer.checkpoint_callbacks:
            # In a new folder, it would forget its best model.
            if callback.state_key in checkpoint.folders:
                callback.dirpath = checkpoint.folders[callback.state_key]
        rewind_logs(self._trainer, checkpoint.logs)
        # Hyperparameters may be any object.
        trusted = {"weights_only": False} if "weights_only" in signature(read).parameters else {}
        read(checkpoint.path, **trusted)

    def _write_checkpoint(
        self, write: Any, checkpoint: dict[str, Any], filepath: Any, *args: Any, **options: Any
    ) -> None:
        trainer = self._trainer
        is_resumable = (
            "optimizer_states" in checkpoint
            and trainer.state.fn == "fit"
            and not trainer.state.finished
        )
        write(checkpoint, filepath, *args, **options)
        if self.refusal and self._is_announced and trainer.is_global_zero:
            path = _resolve_path(filepath)
            folders = {
                each.state_key: str(each.dirpath)
                for each in trainer.checkpoint_callbacks
                if getattr(each, "dirpath", None)
            }
            refusal = self.refusal.reason, self.refusal.remedy
            self._recent.append(
                WrittenCheckpoint(
                    path,
                    self._key if is_resumable else "",
                    folders,
                    read_log_positions(trainer),
                    refusal,
                )
            )
            _record(self._recent[-1])


@cache
def _watch_later_writes(trainer_class: type) -> None:
    """Keep a restart from taking a checkpoint that the script has overwritten after its fit."""

    def save_checkpoint(save: Any, trainer: Any, filepath: Any, *args: Any, **options: Any) -> Any:
        result = save(trainer, filepath, *args, **options)
        if trainer.state.finished and trainer.is_global_zero:
            _record(
                WrittenCheckpoint(
                    _resolve_path(filepath), "", {}, read_log_positions(trainer), ("", "")
                )
            )
        return result

    OWN_RESUME.wrap(trainer_class, save_checkpoint=save_checkpoint)


def _resolve_path(path: Any) -> str:
    return str(path) if "://" in str(path) else os.path.abspath(path)


def _saves_training(callback: Any) -> bool:
    saves = getattr(callback, "save_top_k", 0) or getattr(callback, "save_last", False)
    return bool(saves) and not getattr(callback, "save_weights_only", False)


def _is_loadable(path: str, ranks: int) -> bool:
    if "://" not in path:
        return is_intact(Path(path), ranks)
    files, name = url_to_fs(path)
    return bool(files.exists(name))  # an object appears whole or not at all


def _journal_path() -> Path:
    return Path(
        os.environ.get("KEEPSTEP_CHECKPOINT_DIR", ""),
        f".lightning-{os.environ.get('KEEPSTEP_RANK', 0)}.json",
    )


def _read_journal() -> list[WrittenCheckpoint]:
    """Return what this rank has recorded, oldest first."""
    try:
        return [WrittenCheckpoint(**fields) for fields in json.loads(_journal_path().read_text())]
    except (OSError, ValueError, TypeError):
        return []


def _record(checkpoint: WrittenCheckpoint) -> None:
    import fcntl  # Windows lacks it, and only jobs get here

    journal = _journal_path()
    try:
        with NodeFiles(Path(os.environ["KEEPSTEP_SHM"])).journal_lock().open("w") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)
            kept = [
                each
                for each in _read_journal()
                if each.path != checkpoint.path
                and ("://" in each.path or os.path.exists(each.path))
            ]
            write_atomically(
                journal, json.dumps([asdict(each) for each in (*kept, checkpoint)]).encode()
            )
    except OSError as error:
        print(
            f"keepstep: A restart will not find {checkpoint.path}, "
            f"because KeepStep cannot write {journal}: {error}",
            file=sys.stderr,
        )
