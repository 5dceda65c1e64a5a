"""Takes the snapshots of one call of Lightning's ``Trainer.fit``, and resumes it from them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from inspect import signature
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader

from keepstep.common.progress import PROGRESS
from keepstep.frameworks.pytorch.loaders.replay import isolate_worker_seeds, suppress_loaders
from keepstep.frameworks.pytorch.state.deepspeed import has_open_window
from keepstep.frameworks.pytorch.state.structure_changes import optimizer_structure
from keepstep.frameworks.pytorch.wrappers import is_engine
from keepstep.integrations.lightning.builtin_callbacks import CallbackState, find_callback_states
from keepstep.integrations.lightning.checkpoint_files import is_intact
from keepstep.integrations.lightning.fallback import CheckpointFit
from keepstep.integrations.lightning.import_names import FINDERS, callback_class
from keepstep.integrations.trackers.lightning_csv import read_log_positions, rewind_logs
from keepstep.integrations.trainers.hyperparameters import add_lightning_setup
from keepstep.integrations.trainers.support import TrainerPatches, Unsupported
from keepstep.integrations.trainers.training import (
    ModuleModes,
    TrainerStage,
    expect_training,
    replaces_checkpoint,
)
from keepstep.patches.data import WORKER_SEEDS
from keepstep.patches.lightning import FIT_LOOP
from keepstep.reasons import EventReason
from keepstep.state.model_files import (
    GONE,
    SOURCES,
    FolderRelocation,
    copy_named_file,
    current_folders,
    describe_loss,
)
from keepstep.state.pickle_guard import restrict_pickle
from keepstep.state.tree import is_torch_tensor

# In the state of a ModelCheckpoint.
_MODEL_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")


def _confine_checkpoint(callback: Any, name: str) -> str:
    """Return the path of a checkpoint in the folder of a ModelCheckpoint, whatever ``name`` is.

    Lightning loads and deletes that file.
    """
    # fsspec would read a chain of URLs.
    inside = os.path.normpath(f"/{name}").lstrip("/").replace("::", "_")
    extension = callback.FILE_EXTENSION
    return f"{callback.dirpath}/{inside.removesuffix(extension)}{extension}"


class SnapshotFit(TrainerStage):
    """Follows Lightning's loops, and hands them batches in place of their data fetcher.

    Raises Unsupported and PatchMismatch.

    ``fallback`` takes over if the first snapshot fails. If ``is_scripts_own()`` when training
    begins, neither does anything.
    """

    def __init__(
        self,
        trainer: Any,
        parts: dict[str, Any],
        patches: TrainerPatches,
        fallback: CheckpointFit,
        is_scripts_own: Callable[[], bool],
    ) -> None:
        FIT_LOOP.check(
            Trainer=trainer, fit_loop=trainer.fit_loop, epoch_loop=trainer.fit_loop.epoch_loop
        )
        WORKER_SEEDS.check(DataLoader=DataLoader)
        self.trainer = trainer
        self.loop = trainer.fit_loop
        self.epoch_loop = trainer.fit_loop.epoch_loop
        module = trainer.lightning_module
        unsupported = {name: self._has_callback(name) for name in FINDERS}
        unsupported["training_step(dataloader_iter)"] = (
            "dataloader_iter" in signature(module.training_step).parameters
        )
        remedy = "Pass devices=<processes_per_node>, num_nodes=<nodes> and strategy='ddp'"
        super().__init__(
            trainer.world_size, remedy, unsupported, None if parts else fallback.step_down
        )
        self._parts = parts
        self._patches = patches
        self._fallback = fallback
        self._is_scripts_own = is_scripts_own
        self._hyperparameters = fallback.step_down.hyperparameters
        expect_training(self._hyperparameters)
        self._is_saving = self._has_checkpoint = False
        self._fetcher: Any = None
        self._batches: Iterator[Any] = iter(())
        # Checkpoints that were missing at the restart, with their callbacks.
        self._lost: dict[str, Any] = {}
        # This epoch began before the restart; its last batch was fetched.
        self._midway = self.done = False
        self._callback_states: dict[str, CallbackState] = {}
        self._configured: list[Any] = []  # the schedulers from configure_optimizers
        self._start_epoch = self.loop.on_advance_start  # without our wrapper
        self._wrap_loops()
        if trainer.reload_dataloaders_every_n_epochs:
            self.warn(
                "the loaders of reload_dataloaders_every_n_epochs",
                "Build them from the number of the epoch alone",
            )

    def _wrap_loops(self) -> None:
        trainer = self.trainer
        wrap = partial(self._patches.wrap, FIT_LOOP)
        wrap(self.loop, run=self._run, setup_data=self._setup_data, on_run_start=self._begin)
        wrap(
            self.loop,
            on_advance_start=self._call_epoch_hooks,
            on_advance_end=self._end_epoch,
            on_run_end=self._end,
        )
        wrap(
            self.epoch_loop,
            reset=self._unless_midway,
            on_run_start=self._begin_epoch,
            advance=self._advance,
        )
        # They would stop the ranks at different steps.
        wrap(trainer._signal_connector, register_signal_handlers=lambda _: None)
        wrap(self.epoch_loop.val_loop, run=self.validate)
        for loop in (trainer.validate_loop, trainer.test_loop, trainer.predict_loop):
            wrap(loop, run=partial(self.in_phase, "eval"))
        wrap(
            trainer,
            save_checkpoint=partial(self.in_phase, "save"),
            _run_sanity_check=self.validate_first,
        )
        wrap(trainer._checkpoint_connector, resume_start=self._read_checkpoint)
        if self._has_callback("StochasticWeightAveraging"):
            wrap(trainer.strategy, setup=self._note_schedulers)

    def _has_callback(self, name: str) -> bool:
        return any(callback_class(callback, name) for callback in self.trainer.callbacks)

    def owners(self) -> list[Any]:
        trainer = self.trainer
        return [
            owner
            for owner in (trainer.lightning_module, trainer.datamodule, trainer, *trainer.callbacks)
            if owner is not None
        ]

    def _read_checkpoint(self, read: Any, path: Any = None, *args: Any, **options: Any) -> None:
        may_skip = path and self.trainer.state.fn == "fit" and self._can_skip(Path(path).resolve())
        self._has_checkpoint = bool(path)
        read(
            None if may_skip and replaces_checkpoint(path, self._hyperparameters) else path,
            *args,
            **options,
        )

    def _can_skip(self, path: Path) -> bool:
        """Whether the job may have written this checkpoint itself, and the script's hooks get
        nothing from it.
        """
        trainer = self.trainer
        folders = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
        # It has the versions from before the restart.
        folders += [logger.root_dir for logger in trainer.loggers]
        hooks = [
            owner.on_load_checkpoint for owner in (trainer.lightning_module, *trainer.callbacks)
        ]
        hooks += [trainer.datamodule.load_state_dict] if trainer.datamodule is not None else []
        is_read = not all(
            hook.__module__.startswith(("lightning.", "pytorch_lightning.")) for hook in hooks
        )
        is_own = any(path.is_relative_to(Path(folder).resolve()) for folder in folders if folder)
        return is_own and not (is_read and is_intact(path, trainer.world_size))

    def _note_schedulers(self, setup: Any, trainer: Any) -> None:
        """StochasticWeightAveraging drops them if it loads a checkpoint, but each start needs the
        same parts.
        """
        setup(trainer)
        self._configured = list(trainer.lr_scheduler_configs)

    def _run(self, run: Any) -> None:
        with isolate_worker_seeds():
            run()

    def _find_parts(self) -> dict[str, Any]:
        trainer = self.trainer
        found = {"model": trainer.model, "datamodule": trainer.datamodule}
        found |= {f"optimizer{i}": optimizer for i, optimizer in enumerate(trainer.optimizers)}
        found |= {
            f"scheduler{i}": config.scheduler
            for i, config in enumerate(trainer.lr_scheduler_configs or self._configured)
        }
        found |= {
            "scaler": getattr(trainer.precision_plugin, "scaler", None),
            "module_modes": ModuleModes(trainer.lightning_module),
        }
        return {name: part for name, part in found.items() if part is not None}

    def _setup_data(self, setup_data: Any) -> None:
        """Keep Lightning from starting the loaders, which it does right after it loads their
        states.

        We start them with each epoch.
        """

        def load_states(load: Any) -> None:
            stack.enter_context(suppress_loaders())
            load()

        with FIT_LOOP.wrap(self.loop, _load_combined_loader_states=load_states) as stack:
            setup_data()

    def _begin(self, begin: Any) -> None:
        begin()
        if self._is_scripts_own():  # one of its hooks has called keepstep.start
            self._patches.close()
            self._patches.wrap(FIT_LOOP, self.epoch_loop, on_run_start=self._start_idle_loaders)
            return
        trainer = self.trainer
        found = self._find_parts()
        if trainer.datamodule is not None and trainer.datamodule.state_dict():
            self.warn(
                "what loaders copy from the data module's state",
                "They are built before it is restored. Use a fixed seed for them",
            )
        self.track_attributes(found | self._parts)
        self._callback_states = find_callback_states(trainer)
        self._is_saving = True
        # Else the optimizers have its values, or the saved state has already displaced it.
        if not self._has_checkpoint:
            expect_training(add_lightning_setup(self._hyperparameters, trainer))
        self.restore(self._save, self._load, **found, **self._parts)
        if self._is_saving:
            positions = self.run._session.stage.attach(
                "csv_logs", partial(read_log_positions, trainer)
            )
            if positions and not SOURCES.is_foreign:
                rewind_logs(trainer, positions)

    def fall_back(self, reason: str, remedy: str) -> None:
        self._is_saving = False
        self._callback_states = {}
        self._fallback.take_over(Unsupported(reason, remedy))
        self._fallback.announce()

    def _start_idle_loaders(self, begin: Any, fetcher: Any) -> None:
        self._patches.close()
        begin(iter(fetcher))

    def _call_epoch_hooks(self, call: Any) -> None:
        if self._midway:
            return
        if not self._callback_states:
            call()
            return
        session = self.run._session
        trainer = self.trainer
        session.snapshots.background.before_change()  # averaging may replace the weights
        forms = list(map(optimizer_structure, trainer.optimizers))
        call()
        if self._has_callback("BaseFinetuning") and forms != list(
            map(optimizer_structure, trainer.optimizers)
        ):
            session.stage.accept_changes()
        schedulers = (
            []
            if self._has_callback("StochasticWeightAveraging")
            else [each.scheduler for each in trainer.lr_scheduler_configs]
        )
        if not set(map(id, (*trainer.optimizers, *schedulers))) <= set(
            map(id, session.stage.parts.values())
        ):
            self.warn(
                "the optimizer or scheduler that a callback has put in",
                "Create it in configure_optimizers",
            )

    def _unless_midway(self, method: Any) -> None:
        if not self._midway:
            method()

    def _begin_epoch(self, _: Any, fetcher: Any) -> None:
        self._midway = False
        self._fetcher = fetcher
        self._batches = self.data.batches(
            fetcher, fetcher.combined_loader.flattened, self.trainer.current_epoch
        )

    def _advance(self, advance: Any, fetcher: Any) -> None:
        self.finish_step()
        advance(self)

    def __next__(self) -> Any:
        batch = next(self._batches)
        self.done = (
            self._fetcher.done
            or self.epoch_loop.batch_progress.current.ready + 1 >= self.loop.max_batches
        )
        return batch

    def end_batch(self, outputs: Any) -> None:
        if not self._is_saving:
            return
        trainer = self.trainer
        progress = self.epoch_loop.batch_progress
        if is_engine(trainer.model):  # DeepSpeed's windows go on across the end of an epoch
            self.updated = not has_open_window(trainer.model)
        else:
            ends_window = (
                progress.is_last_batch and not trainer.strategy.handles_gradient_accumulation
            )
            self.updated = (
                ends_window or progress.current.ready % trainer.accumulate_grad_batches == 0
            )
        # The whole epoch is one step, as at the end of averaging.
        if trainer.accumulate_grad_batches >= self.loop.max_batches:
            PROGRESS.show()
        if outputs and outputs.get("loss") is not None:  # Lightning has divided it
            self.losses.append(outputs["loss"].detach().mean() * trainer.accumulate_grad_batches)

    def _end_epoch(self, end: Any) -> None:
        self.in_phase("eval", end)
        self.data.taken, self._batches = 0, iter(())
        self.finish_step()

    def _end(self, end: Any) -> None:
        self.run._session.save_last_step()  # before on_train_end can change the model
        self.in_phase("save", end)
        self._warn_if_best_is_gone()

    def _save(self) -> dict[str, Any]:
        logged = [result for _, result in self.epoch_loop._results.valid_items()]
        return {
            "epochs": self.loop.epoch_progress.state_dict(),
            "batches": self.epoch_loop.state_dict(),
            "midway": self.data.taken > 0,
            # In the first epoch after ckpt_path.
            "restarting": [self.loop.restarting, self.loop._restart_stage],
            "stopped": bool(self.trainer.should_stop),
            "callbacks": self._save_callbacks(),
            "location": current_folders(),
            "metrics": dict(self.trainer.callback_metrics),
            # We save torchmetrics.
            "averaged": [
                result.meta.name for result in logged if result.meta.on_epoch and result.is_tensor
            ],
        }

    def _save_callbacks(self) -> dict[str, Any]:
        states = {
            callback.state_key: state
            for callback in self._plain_callbacks()
            if (state := callback.state_dict())
        }
        return states | {key: state.save() for key, state in self._callback_states.items()}

    def _plain_callbacks(self) -> list[Any]:
        return [
            callback
            for callback in self.trainer.callbacks
            if callback.state_key not in self._callback_states
        ]

    def _load(self, state: dict[str, Any]) -> None:
        trainer = self.trainer
        self.loop.epoch_progress.load_state_dict(state["epochs"])
        self.epoch_loop.load_state_dict(state["batches"])
        for name, value in state["metrics"].items():  # Lightning keeps them on the device
            trainer.callback_metrics[name] = (
                value.to(trainer.strategy.root_device) if is_torch_tensor(value) else value
            )
        self._load_restart_rules(state)
        if not trainer.lr_scheduler_configs:
            trainer.lr_scheduler_configs.extend(self._configured)
        for key, callback_state in self._callback_states.items():
            if key in state["callbacks"]:
                callback_state.load(state["callbacks"][key])
        if state["midway"]:
            self._repeat_epoch_start(state)
        self._midway, trainer.should_stop = state["midway"], state["stopped"]
        for callback in self._plain_callbacks():
            saved = state["callbacks"].get(callback.state_key)
            if saved:
                if (
                    callback in trainer.checkpoint_callbacks
                    and getattr(callback, "dirpath", None)
                    and "best_model_path" in saved
                ):
                    saved = self._find_checkpoints(
                        callback, saved, FolderRelocation(state["location"])
                    )
                callback.load_state_dict(saved)

    def _load_restart_rules(self, state: dict[str, Any]) -> None:
        """Turn off Lightning's own rules for resuming, except those that applied to the interrupted
        epoch.
        """
        self.loop.on_iteration_done()
        if state["midway"]:
            was_restarting, self.loop._restart_stage = state["restarting"]
            if was_restarting:
                self.loop.restarting = True
        self.epoch_loop.on_iteration_done()
        self.epoch_loop.val_loop.on_iteration_done()

    def _repeat_epoch_start(self, state: dict[str, Any]) -> None:
        """Call the hooks again, because they may set what is in no snapshot."""
        with restrict_pickle(False), ExitStack() as stack:  # hooks read the script's own files
            for callback_state in self._callback_states.values():
                stack.enter_context(callback_state.repeating_epoch_start())
            self._start_epoch()
        self.loop.epoch_progress.load_state_dict(state["epochs"])
        names = ", ".join(state["averaged"])
        if names:
            self.warn(
                f"this epoch's average of {names}",
                "This matters only if a scheduler or a callback monitors it",
            )

    def _find_checkpoints(
        self, callback: Any, saved: dict[str, Any], move: FolderRelocation
    ) -> dict[str, Any]:
        """Return the state of a ModelCheckpoint for its present folder.

        Lightning would forget the best model if that is a new one.
        """
        old = str(saved.get("dirpath"))
        is_same_folder = not SOURCES.is_foreign and not move and os.path.isdir(old)
        # Other nodes may not see rank 0's folder.
        if self.trainer.strategy.broadcast(is_same_folder):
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

        best = {
            relocated(path, True): score for path, score in saved.get("best_k_models", {}).items()
        }
        found = {key: relocated(value, key in _MODEL_PATHS) for key, value in saved.items()}
        found |= {"dirpath": callback.dirpath, "best_k_models": best}
        # If others have replaced it, the steps that are about to be repeated will write those
        # again.
        if found.get("best_model_path") in self._lost and not (
            SOURCES.allows(old) and os.path.isdir(old) and os.listdir(old)
        ):
            self.run._session.warn(
                EventReason.STATE_NOT_SAVED,
                found["best_model_path"],
                describe_loss(saved["best_model_path"]),
            )
        return found

    def _warn_if_best_is_gone(self) -> None:
        for path, callback in self._lost.items():
            if path in (callback.best_model_path, *callback.best_k_models) and not os.path.exists(
                path
            ):
                self.run._session.warn(EventReason.STATE_NOT_SAVED, path, GONE.format(path=path))
