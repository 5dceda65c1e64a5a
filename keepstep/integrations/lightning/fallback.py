"""Resumes a fit that KeepStep cannot snapshot from the newest checkpoint that Lightning wrote for
it.

A folder may hold the checkpoints of other runs, and loggers and Hydra choose a new one at each
start. So we record what each fit writes, in a file that we call the *journal*.

A *refusal* says why a fit gets no snapshots. The fallback then *takes over*. An *obstacle* says why
even Lightning's checkpoints cannot resume it. A *twin* is another process with the same command,
whose checkpoints a restart could not tell from ours.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import asdict, dataclass
from functools import cache, partial
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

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

if TYPE_CHECKING:
    from lightning.pytorch import Callback, Trainer


@dataclass
class WrittenCheckpoint:
    """An entry of the journal: a checkpoint that Lightning has written."""

    path: str
    fit: str  # the key of the fit that can resume from it; empty if none can
    folders: dict[str, str]  # the folder of each ModelCheckpoint, by ``state_key``
    logs: LogPositions
    refusal: tuple[str, str]  # why the fit has no snapshots, and the remedy


class CheckpointFit:
    """The fallback for one call of ``fit``.

    All ranks must create it together. It takes over at once if it did so before the restart.
    """

    def __init__(
        self, trainer: Trainer, patches: TrainerPatches, hyperparameters: HyperparameterHashes
    ) -> None:
        self.refusal: Unsupported | None = None  # None until it takes over
        self.step_down = StepDownHandler(hyperparameters)
        self._trainer = trainer
        self._patches = patches
        self._fit_key = self.step_down.key
        self._resumed: WrittenCheckpoint | None = None
        self._recent_checkpoints: list[WrittenCheckpoint] = []  # those since the last batch began
        self._checkpoint_reads = 0  # how often Lightning has asked to read one
        self._is_announced = False
        # Why a restart would start over, and the remedy.
        self._obstacle: tuple[str, str] | None = None
        if is_restart():
            self._take_over_again()

    def _take_over_again(self) -> None:
        """If this fit had no snapshots before the restart, resume from its newest checkpoint.

        There are three cases:

        - The fit began with snapshots and gave them up, and ``earlier`` is the record of that. Take
          over, unless the fit has a snapshot but no checkpoint that it can load.
        - The fit never had snapshots, so only the journal has entries for it. Take over.
        - There is neither a record nor an entry. Leave the fit to the snapshots.
        """
        written = []
        if not has_twin():
            written = [entry for entry in _read_journal() if entry.fit == self._fit_key]
        # All ranks must decide alike, so they follow the records of rank 0.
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
            # We have a checkpoint to resume from, so drop any obstacle that ``take_over`` has set.
            self._obstacle = None
            # A later fit at the same line then warns that it may be another trial of a search.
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
        """Take over the fit: watch Lightning's checkpoints, or note why they cannot serve."""
        self.refusal = refusal
        # Finders search for a learning rate or a batch size. Their steps must not count.
        for callback in self._trainer.callbacks:
            if any(callback_class(callback, name) for name in FINDERS):
                self._patches.wrap(SEARCH, callback, on_fit_start=self._run_finder)
        # A restart could not tell which of several processes wrote a checkpoint.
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
        # Even with this obstacle, we record any checkpoint that the script writes itself.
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
        """If the fallback has taken over, report once how well the fit is still protected.

        From then on, ``_write_checkpoint`` records the fit's checkpoints in the journal.
        """
        if self._is_announced or self.refusal is None:
            return
        self._is_announced = True
        reason = self.refusal.reason
        if self._obstacle:
            obstacle, remedy = self._obstacle
            report = ProtectionReport(ProtectionLevel.NONE, f"{reason}. {obstacle}", remedy)
        else:
            report = ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, reason, self.refusal.remedy)
        self.step_down.announce(report)

    def _run_finder(self, search: Callable[..., None], *args: Any) -> None:
        """Wrap the search for a learning rate or a batch size, whose steps are no training."""
        step_counter = sys.modules.get("keepstep.frameworks.pytorch.monitoring.step_counter")
        with step_counter.pause_counting() if step_counter else nullcontext():
            search(*args)
        # A finder undoes its search by loading a temporary checkpoint. That second read has
        # displaced the checkpoint that we resume from, so Lightning would begin at epoch 0. Load
        # ours again.
        if self._resumed and self._checkpoint_reads > 1:
            self._checkpoint_reads = 0
            self._trainer._checkpoint_connector.restore(self._resumed.path)

    def note_logs(self) -> None:
        """Record the log positions for the recent checkpoints. Call it between batches.

        Lightning logs a step or an epoch only after it has written its checkpoint.
        """
        for checkpoint in self._recent_checkpoints:
            checkpoint.logs = read_log_positions(self._trainer)
            _add_to_journal(checkpoint)
        self._recent_checkpoints.clear()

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
        self,
        checkpoint: WrittenCheckpoint,
        read: Callable[..., None],
        path: Any = None,
        *args: Any,
        **options: Any,
    ) -> None:
        """Wrap Lightning's ``resume_start``: read ``checkpoint``, not the script's ``path``.

        Only the first call is for the fit's ``ckpt_path``, so later ones stay as they are.
        """
        self._checkpoint_reads += 1
        if self._checkpoint_reads > 1:
            read(path, *args, **options)
            return
        for callback in self._trainer.checkpoint_callbacks:
            # Give each ModelCheckpoint its old folder. In a new one, it would forget its best
            # model.
            if callback.state_key in checkpoint.folders:
                callback.dirpath = checkpoint.folders[callback.state_key]
        rewind_logs(self._trainer, checkpoint.logs)
        # This job wrote the file, and its hyperparameters may be any object.
        trusted = {"weights_only": False} if "weights_only" in signature(read).parameters else {}
        read(checkpoint.path, **trusted)

    def _write_checkpoint(
        self,
        write: Callable[..., None],
        checkpoint: dict[str, Any],
        filepath: str | Path,
        *args: Any,
        **options: Any,
    ) -> None:
        """Wrap the strategy's ``save_checkpoint``, and add the checkpoint to the journal."""
        trainer = self._trainer
        # A fit cannot resume from weights alone, or from a checkpoint written outside of it. We
        # record such a file too, with an empty ``fit``, because it may overwrite one that could
        # serve.
        is_resumable = (
            "optimizer_states" in checkpoint
            and trainer.state.fn == "fit"
            and not trainer.state.finished
        )
        write(checkpoint, filepath, *args, **options)
        if not (self.refusal and self._is_announced and trainer.is_global_zero):
            return
        entry = WrittenCheckpoint(
            path=_resolve_path(filepath),
            fit=self._fit_key if is_resumable else "",
            folders={
                callback.state_key: str(callback.dirpath)
                for callback in trainer.checkpoint_callbacks
                if getattr(callback, "dirpath", None)
            },
            logs=read_log_positions(trainer),
            refusal=(self.refusal.reason, self.refusal.remedy),
        )
        self._recent_checkpoints.append(entry)
        _add_to_journal(entry)


@cache
def _watch_later_writes(trainer_class: type) -> None:
    """Keep a restart from taking a checkpoint that the script has overwritten after its fit.

    The wrapper stays on the trainer's class, so ``@cache`` installs it only once for each class.
    """

    def save_checkpoint(
        save: Callable[..., Any], trainer: Trainer, filepath: str | Path, *args: Any, **options: Any
    ) -> Any:
        result = save(trainer, filepath, *args, **options)
        if trainer.state.finished and trainer.is_global_zero:
            # This entry belongs to no fit, and replaces any other for the same path.
            entry = WrittenCheckpoint(
                path=_resolve_path(filepath),
                fit="",
                folders={},
                logs=read_log_positions(trainer),
                refusal=("", ""),
            )
            _add_to_journal(entry)
        return result

    OWN_RESUME.wrap(trainer_class, save_checkpoint=save_checkpoint)


def _resolve_path(path: str | Path) -> str:
    return str(path) if "://" in str(path) else os.path.abspath(path)


def _saves_training(callback: Callback) -> bool:
    """Whether a checkpoint callback writes checkpoints from which a fit can resume."""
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


def _add_to_journal(checkpoint: WrittenCheckpoint) -> None:
    """Record a checkpoint. Drop the earlier entry for its path, and those of deleted files."""
    import fcntl  # Windows lacks it, and only jobs get here

    journal = _journal_path()
    try:
        with NodeFiles(Path(os.environ["KEEPSTEP_SHM"])).journal_lock().open("w") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)
            # A URL counts as existing, because ``os.path.exists`` cannot check it.
            kept = [
                entry
                for entry in _read_journal()
                if entry.path != checkpoint.path
                and ("://" in entry.path or os.path.exists(entry.path))
            ]
            write_atomically(
                journal, json.dumps([asdict(entry) for entry in (*kept, checkpoint)]).encode()
            )
    except OSError as error:
        print(
            f"keepstep: A restart will not find {checkpoint.path}, "
            f"because KeepStep cannot write {journal}: {error}",
            file=sys.stderr,
        )
