"""The Lightning callback ``KeepStep``: it resumes ``Trainer.fit`` bit for bit, and ends the script when the job is stopped."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from inspect import signature
from pathlib import Path
from typing import Any

from keepstep.frameworks.internals import require
from keepstep.frameworks.model_files import GONE, SOURCES, Move, copy_named_file, describe_loss, location
from keepstep.frameworks.patching import patched, preceded
from keepstep.frameworks.pickle_guard import restrict_pickle
from keepstep.frameworks.pytorch.engine import has_open_window
from keepstep.frameworks.pytorch.wrapping import is_engine
from keepstep.frameworks.trainers.lightning_files import is_intact
from keepstep.frameworks.trainers.replay import idle_loaders, private_worker_seeds
from keepstep.frameworks.trainers.training import Modes, Training, in_job, replaces_checkpoint, wrap
from keepstep.rank.progress import PROGRESS
from keepstep.reasons import EventReason
from keepstep.snapshot.tree import is_torch

# Lightning comes under two names, and each accepts only its own callbacks.
_BASES = [import_module(name).Callback for name in ("lightning.pytorch", "pytorch_lightning") if find_spec(name.partition(".")[0])]
_MODEL_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")  # in the state of a ModelCheckpoint
_UNSUPPORTED = ("LearningRateFinder", "BatchSizeFinder", "StochasticWeightAveraging", "WeightAveraging", "BaseFinetuning")


class KeepStep(*_BASES):  # type: ignore[misc]
    """``Trainer(callbacks=[KeepStep()])``. ``parts`` are further objects to save, as in ``run.restore``. Does nothing outside a job."""

    def __init__(self, **parts: Any) -> None:
        self._parts = parts
        self._fit: _Fit | None = None

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        if stage == "fit" and in_job():
            self._fit = _Fit(trainer, module, self._parts)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
        if self._fit is not None:
            # DeepSpeed's windows go on across the end of an epoch.
            self._fit.updated = not (has_open_window(trainer.model) if is_engine(trainer.model) else trainer.fit_loop._should_accumulate())
            if outputs and outputs.get("loss") is not None:  # Lightning has divided it
                self._fit.losses.append(outputs["loss"].detach().mean() * trainer.accumulate_grad_batches)

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        PROGRESS.show()

    on_test_batch_end = on_predict_batch_end = on_validation_batch_end


def _loads_elsewhere(owner: Any) -> bool:
    """Whether ``on_load_checkpoint`` is the user's, and uses none of the owner's attributes, which we save."""
    hook = owner.on_load_checkpoint
    if hook.__module__.startswith(("lightning.", "pytorch_lightning.")):
        return False
    return not vars(owner).keys() & set(getattr(getattr(hook, "__code__", None), "co_names", ()))


def _confine_checkpoint(callback: Any, name: str) -> str:
    """Return the path of a checkpoint in the folder of a ModelCheckpoint, whatever ``name`` is. Lightning loads and deletes that file."""
    inside = os.path.normpath(f"/{name}").lstrip("/").replace("::", "_")  # fsspec would read a chain of URLs
    return f"{callback.dirpath}/{inside.removesuffix(callback.FILE_EXTENSION)}{callback.FILE_EXTENSION}"


class _Fit(Training):
    """Follows Lightning's loops, and hands them batches in place of their data fetcher."""

    def __init__(self, trainer: Any, module: Any, parts: dict[str, Any]) -> None:
        require("lightning", Trainer=trainer, _FitLoop=trainer.fit_loop, _TrainingEpochLoop=trainer.fit_loop.epoch_loop)
        kinds = {kind.__name__ for used in (trainer.strategy, *trainer.callbacks) for kind in type(used).__mro__}
        unsupported = {name: name in kinds for name in _UNSUPPORTED}
        unsupported["training_step(dataloader_iter)"] = "dataloader_iter" in signature(module.training_step).parameters
        super().__init__(trainer.world_size, "Pass devices=<processes_per_node>, num_nodes=<nodes> and strategy='ddp'", unsupported)
        self.trainer, self.loop, self.epoch_loop = trainer, trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._batches: Iterator[Any] = iter(())
        self._lost: dict[str, Any] = {}  # checkpoints that were missing at the restart, with their callbacks
        self._midway = self.done = False  # this epoch began before the restart; its last batch was fetched
        wrap(self.loop, run=self._run, setup_data=self._setup_data, on_run_start=partial(self._begin, parts))
        wrap(self.loop, on_advance_start=self._unless_midway, on_advance_end=self._end_epoch, on_run_end=self._end)
        wrap(self.epoch_loop, reset=self._unless_midway, on_run_start=self._begin_epoch, advance=self._advance)
        wrap(trainer._signal_connector, register_signal_handlers=lambda _: None)  # they would stop the ranks at different steps
        for loop in (self.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop, trainer.predict_loop):
            wrap(loop, run=self.validate if loop is self.epoch_loop.val_loop else partial(self.in_phase, "eval"))
        wrap(trainer, save_checkpoint=partial(self.in_phase, "save"), _run_sanity_check=self.validate_first)
        wrap(trainer._checkpoint_connector, resume_start=self._read_checkpoint)
        for owner in filter(_loads_elsewhere, (module, *trainer.callbacks)):
            self.warn(f"what {type(owner).__name__}.on_load_checkpoint loads", "Keep it in an attribute or in a callback's state_dict")
        if trainer.reload_dataloaders_every_n_epochs:
            self.warn("the loaders of reload_dataloaders_every_n_epochs", "Build them from the number of the epoch alone")

    def owners(self) -> list[Any]:
        trainer = self.trainer
        return [owner for owner in (trainer.lightning_module, trainer.datamodule, trainer, *trainer.callbacks) if owner is not None]

    def _read_checkpoint(self, read: Any, path: Any = None, **options: Any) -> None:
        skips = path and self.trainer.state.fn == "fit" and self._can_skip(Path(path).resolve()) and replaces_checkpoint(path)
        read(None if skips else path, **options)

    def _can_skip(self, path: Path) -> bool:
        """Whether the job may have written this checkpoint itself, and the script's hooks get nothing from it."""
        trainer = self.trainer
        folders = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
        folders += [logger.root_dir for logger in trainer.loggers]  # it has the versions from before the restart
        hooks = [owner.on_load_checkpoint for owner in (trainer.lightning_module, *trainer.callbacks)]
        hooks += [trainer.datamodule.load_state_dict] if trainer.datamodule is not None else []
        is_read = not all(hook.__module__.startswith(("lightning.", "pytorch_lightning.")) for hook in hooks)
        is_own = any(path.is_relative_to(Path(folder).resolve()) for folder in folders if folder)
        return is_own and not (is_read and is_intact(path, trainer.world_size))

    def _run(self, run: Any) -> None:
        with private_worker_seeds():
            run()

    def _setup_data(self, setup_data: Any) -> None:
        """Keep Lightning from starting the loaders, which it does right after it loads their states. We start them with each epoch."""
        idle = idle_loaders()
        stack = ExitStack()
        with stack, patched(self.loop, "_load_combined_loader_states", partial(preceded, lambda: stack.enter_context(idle))):
            setup_data()

    def _begin(self, parts: dict[str, Any], begin: Any) -> None:
        begin()
        trainer = self.trainer
        found = {f"optimizer{i}": optimizer for i, optimizer in enumerate(trainer.optimizers)}
        found |= {f"scheduler{i}": config.scheduler for i, config in enumerate(trainer.lr_scheduler_configs)}
        if trainer.datamodule is not None and trainer.datamodule.state_dict():
            self.warn("what loaders copy from the data module's state", "They are built before it is restored. Use a fixed seed for them")
        found |= {"scaler": getattr(trainer.precision_plugin, "scaler", None), "module_modes": Modes(trainer.lightning_module)}
        found = {"model": trainer.model, "datamodule": trainer.datamodule, **found}
        self.track_attributes(found | parts)
        self.restore(self._save, self._load, **found, **parts)

    def _unless_midway(self, method: Any) -> None:
        if not self._midway:
            method()

    def _begin_epoch(self, _: Any, fetcher: Any) -> None:
        self._midway = False
        self._batches = self.data.batches(fetcher, self.loop._combined_loader.flattened, self.trainer.current_epoch)

    def _advance(self, advance: Any, fetcher: Any) -> None:
        self.finish_step()
        advance(self)

    def __next__(self) -> Any:
        batch = next(self._batches)
        self.done = self.loop._data_fetcher.done or self.epoch_loop.batch_progress.current.ready + 1 >= self.loop.max_batches
        return batch

    def _end_epoch(self, end: Any) -> None:
        self.in_phase("eval", end)
        self.data.taken, self._batches = 0, iter(())
        self.finish_step()

    def _end(self, end: Any) -> None:
        self.run._session.save_last_step()  # before on_train_end can change the model
        self.in_phase("save", end)
        self._warn_if_best_is_gone()

    def _save(self) -> dict[str, Any]:
        return {
            "epochs": self.loop.epoch_progress.state_dict(),
            "batches": self.epoch_loop.state_dict(),
            "midway": self.data.taken > 0,
            "restarting": [self.loop.restarting, self.loop._restart_stage],  # in the first epoch after ckpt_path
            "stopped": bool(self.trainer.should_stop),
            "callbacks": {callback.state_key: state for callback in self.trainer.callbacks if (state := callback.state_dict())},
            "location": location(),
            "metrics": dict(self.trainer._logger_connector._callback_metrics),
            "averaged": [result.meta.name for _, result in self.epoch_loop._results.valid_items() if result.meta.on_epoch],
        }

    def _load(self, state: dict[str, Any]) -> None:
        self.loop.epoch_progress.load_state_dict(state["epochs"])
        self.epoch_loop.load_state_dict(state["batches"])
        for name, value in state["metrics"].items():  # Lightning keeps them on the device
            moved = value.to(self.trainer.strategy.root_device) if is_torch(value) else value
            self.trainer._logger_connector._callback_metrics[name] = moved
        for loop in (self.loop, self.epoch_loop, self.epoch_loop.val_loop):
            loop.on_iteration_done()  # turns off Lightning's own rules for resuming
        if state["midway"]:
            self.loop._restarting, self.loop._restart_stage = state["restarting"]
            with restrict_pickle(False):  # hooks read the script's own files
                self.loop.on_advance_start()  # they may set what is in no snapshot
            self.loop.epoch_progress.load_state_dict(state["epochs"])
            if names := ", ".join(state["averaged"]):
                self.warn(f"this epoch's average of {names}", "This matters only if a scheduler or a callback monitors it")
        self._midway, self.trainer.should_stop = state["midway"], state["stopped"]
        for callback in self.trainer.callbacks:
            if saved := state["callbacks"].get(callback.state_key):
                if callback in self.trainer.checkpoint_callbacks and getattr(callback, "dirpath", None) and "best_model_path" in saved:
                    saved = self._find_checkpoints(callback, saved, Move(state["location"]))
                callback.load_state_dict(saved)

    def _find_checkpoints(self, callback: Any, saved: dict[str, Any], move: Move) -> dict[str, Any]:
        """Return the state of a ModelCheckpoint for its present folder. Lightning would forget the best model if that is a new one."""
        old = str(saved.get("dirpath"))
        is_same_folder = not SOURCES.is_foreign and not move and os.path.isdir(old)
        if self.trainer.strategy.broadcast(is_same_folder):  # other nodes may not see rank 0's folder
            callback.dirpath = old  # the logger has begun a new version

        def relocated(path: Any, is_model: bool) -> Any:
            is_inside = isinstance(path, str) and path.startswith(f"{old}/")
            is_remote = "://" in f"{old}{callback.dirpath}"
            if SOURCES.is_foreign and path and (is_model or is_inside):
                new = _confine_checkpoint(callback, str(path).removeprefix(f"{old}/"))
            elif is_inside and not is_remote:
                new = str(callback.dirpath) + path.removeprefix(old)
            else:
                return path
            is_there = new == path if is_remote else copy_named_file(str(path), new)
            if not is_there and self.trainer.is_global_zero:
                self._lost[new] = callback
            return new

        best = {relocated(path, True): score for path, score in saved.get("best_k_models", {}).items()}
        found = {key: relocated(value, key in _MODEL_PATHS) for key, value in saved.items()}
        found |= {"dirpath": callback.dirpath, "best_k_models": best}
        # If others have replaced it, the steps that are about to be repeated will write those again.
        if found.get("best_model_path") in self._lost and not (SOURCES.allows(old) and os.path.isdir(old) and os.listdir(old)):
            self.run._session.warn(EventReason.STATE_NOT_SAVED, found["best_model_path"], describe_loss(saved["best_model_path"]))
        return found

    def _warn_if_best_is_gone(self) -> None:
        for path, callback in self._lost.items():
            if path in (callback.best_model_path, *callback.best_k_models) and not os.path.exists(path):
                self.run._session.warn(EventReason.STATE_NOT_SAVED, path, GONE.format(path=path))
