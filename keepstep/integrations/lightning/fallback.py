"""Resumes a fit from Lightning's own checkpoints, where KeepStep cannot take snapshots.

Lightning writes shards in place, so a kill may leave any of them cut off.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from inspect import signature
from pathlib import Path
from pickle import UnpicklingError
from typing import TYPE_CHECKING, Any
from zipfile import is_zipfile

from keepstep.common.protection_reports import STEP_COUNTER_MODULE
from keepstep.integrations.lightning.import_names import FINDERS, callback_class
from keepstep.integrations.trackers import is_restart
from keepstep.integrations.trainers.entry import TrainerPatches
from keepstep.integrations.trainers.fallback import CheckpointFallback, OwnCheckpoint
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.trainers import OWN_RESUME
from keepstep.protocol.report import ProtectionReport
from keepstep.run.stages.caller import StageCaller

if TYPE_CHECKING:
    from lightning.pytorch import Callback, Trainer


class FitFallback:
    """The fallback for one call of ``fit``. All ranks must create it together."""

    def __init__(self, trainer: Trainer, patches: TrainerPatches, caller: StageCaller) -> None:
        self.caller = caller
        self._trainer = trainer
        self._patches = patches
        finders = [
            callback
            for callback in trainer.callbacks
            if any(callback_class(callback, name) for name in FINDERS)
        ]
        # A finder loads a checkpoint of its own, which would displace ours.
        self._can_resume = not finders
        try:
            OWN_RESUME.check(Trainer=trainer)
            patches.wrap(OWN_RESUME, trainer.strategy, save_checkpoint=self._write_checkpoint)
            for finder in finders:
                patches.wrap(OWN_RESUME, finder, on_fit_start=_search_without_counting)
        except PatchMismatch:
            self._can_resume = False
        self.checkpoints = CheckpointFallback(caller, self._can_resume and trainer.is_global_zero)

    def resume(self) -> None:
        """Make the fit load its newest recorded checkpoint that all ranks can read."""
        trainer = self._trainer
        if not is_restart():
            return
        for checkpoint in trainer.strategy.broadcast(self.checkpoints.list_checkpoints()):
            path = checkpoint.path
            is_readable = "://" in path or is_intact(Path(path), trainer.world_size)
            if trainer.strategy.reduce_boolean_decision(is_readable):
                read = partial(self._read_checkpoint, checkpoint)
                self._patches.wrap(OWN_RESUME, trainer._checkpoint_connector, resume_start=read)
                return

    def take_over(self, obstacle: ProtectionReport) -> ProtectionReport:
        """Record Lightning's checkpoints from now on, and return the protection that is left."""
        if not self._can_resume:
            return obstacle
        saves_training = any(map(_saves_training, self._trainer.checkpoint_callbacks))
        missing = "" if saves_training else "Add a ModelCheckpoint without save_weights_only"
        return self.checkpoints.take_over(obstacle, missing)

    def _read_checkpoint(
        self, checkpoint: OwnCheckpoint, read: Callable[..., None], *args: Any, **options: Any
    ) -> None:
        """Wrap Lightning's ``resume_start``: read ``checkpoint`` in place of the fit's own path."""
        if self._trainer.state.fn != "fit":
            read(*args, **options)
            return
        for callback in self._trainer.checkpoint_callbacks:
            # In a new folder, a ModelCheckpoint would forget its best model.
            if callback.state_key in checkpoint.details:
                callback.dirpath = checkpoint.details[callback.state_key]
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
        """Wrap the strategy's ``save_checkpoint``, and record one from which the fit can resume."""
        trainer = self._trainer
        is_fitting = trainer.state.fn == "fit" and not trainer.state.finished
        is_resumable = is_fitting and "optimizer_states" in checkpoint
        write(checkpoint, filepath, *args, **options)
        if is_resumable:
            folders = {
                callback.state_key: str(callback.dirpath)
                for callback in trainer.checkpoint_callbacks
                if getattr(callback, "dirpath", None)
            }
            self.checkpoints.add(filepath, folders)


def _search_without_counting(search: Callable[..., None], *args: Any) -> None:
    """Wrap the search for a learning rate or a batch size, whose steps are no training."""
    step_counter = sys.modules.get(STEP_COUNTER_MODULE)
    with step_counter.pause_counting() if step_counter else nullcontext():
        search(*args)


def _saves_training(callback: Callback) -> bool:
    """Whether a checkpoint callback writes checkpoints from which a fit can resume."""
    saves = getattr(callback, "save_top_k", 0) or getattr(callback, "save_last", False)
    return bool(saves) and not getattr(callback, "save_weights_only", False)


def is_intact(path: Path, ranks: int) -> bool:
    """Whether this node sees the whole checkpoint: one file, or a folder from DeepSpeed or FSDP."""
    # torch.save writes a zip file, whose index is at its end. So a file that is cut off fails
    # ``is_zipfile``.
    if not path.is_dir():
        return is_zipfile(path)
    if not all(map(is_zipfile, path.rglob("*.pt"))):
        return False
    deepspeed_tag = path / "latest"  # DeepSpeed writes it last
    if deepspeed_tag.exists():
        if deepspeed_tag.stat().st_size == 0:
            return False
        # With ZeRO, each rank has such a file. Without it, there are none.
        rank_files = len(list(path.glob("*/*_optim_states.pt")))
        return rank_files == 0 or rank_files >= ranks
    # An FSDP checkpoint has the shards, and the rest of Lightning's state in meta.pt.
    return (path / "meta.pt").exists() and _has_all_shards(path)


def _has_all_shards(path: Path) -> bool:
    """Whether the files of a distributed checkpoint are as long as its metadata says."""
    # Import it late, because the fallback must also load with a torch that lacks it.
    from torch.distributed.checkpoint import FileSystemReader

    try:
        pieces = FileSystemReader(path).read_metadata().storage_data.values()
        sizes = {file.name: file.stat().st_size for file in path.iterdir()}
    except (OSError, EOFError, UnpicklingError):
        return False
    return all(piece.offset + piece.length <= sizes.get(piece.relative_path, 0) for piece in pieces)
