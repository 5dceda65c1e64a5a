"""Takes the snapshots of one call of Lightning's ``Trainer.fit``, and resumes it from them.

A *window* is the batches of one optimizer update. ``state["midway"]`` says that the snapshot was
taken in the middle of an epoch.

``SOURCES`` says where the restored state comes from. It is *foreign* if it comes from
``start_from``: anyone may have written it, so we do not trust its paths, and read only from the
folders that ``SOURCES.allows``.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from keepstep.common.stopwatch import PROGRESS
from keepstep.frameworks.pytorch.loaders.replay import suppress_loaders
from keepstep.frameworks.pytorch.state.deepspeed import has_open_window
from keepstep.frameworks.pytorch.state.modules import optimizer_structure
from keepstep.frameworks.pytorch.wrappers import is_deepspeed_engine
from keepstep.integrations.lightning.builtin_callbacks import CallbackState, find_callback_states
from keepstep.integrations.lightning.csv_logs import read_log_positions, rewind_logs
from keepstep.integrations.lightning.fallback import FitFallback, is_intact
from keepstep.integrations.lightning.import_names import FINDERS, callback_class
from keepstep.integrations.lightning.shrinking import FitShrinking
from keepstep.integrations.trainers.entry import TrainerPatches, is_left_to_script
from keepstep.integrations.trainers.training import (
    ModuleModes,
    TrainerStage,
    announce_skipped,
    check_support,
)
from keepstep.patches.pytorch import WORKER_SEEDS
from keepstep.patches.trainers import FIT_LOOP, FIT_SHRINKING
from keepstep.protocol.reasons import EventReason
from keepstep.state.model_files import (
    GONE,
    SOURCES,
    FolderRelocation,
    copy_named_file,
    current_folders,
    describe_loss,
)
from keepstep.state.tree import is_torch_tensor

if TYPE_CHECKING:
    from lightning.pytorch import Callback, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.utilities.types import LRSchedulerConfig

# In the state of a ModelCheckpoint.
_MODEL_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")


def _confine_checkpoint(callback: ModelCheckpoint, name: str) -> str:
    """Return a path inside the folder of a ModelCheckpoint, whatever ``name`` is.

    The name may come from someone else's checkpoint, and Lightning loads and deletes that file.
    """
    # fsspec would take "::" for a chain of URLs.
    inside = os.path.normpath(f"/{name}").lstrip("/").replace("::", "_")
    extension = callback.FILE_EXTENSION
    return f"{callback.dirpath}/{inside.removesuffix(extension)}{extension}"


class SnapshotFit(TrainerStage):
    """Follows Lightning's loops, and hands them batches in place of their data fetcher.

    Its private methods wrap those of the loops, and get the original as their first argument.
    The constructor raises Unsupported and PatchMismatch.
    """

    def __init__(
        self,
        trainer: Trainer,
        parts: dict[str, Any],
        patches: TrainerPatches,
        fallback: FitFallback,
        is_added: bool,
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
        check_support(trainer.world_size, remedy, unsupported)
        super().__init__(fallback, parts, is_added)
        self._patches = patches
        self._shrinking = FitShrinking(trainer, patches)
        self._is_added = is_added
        self._is_saving = False
        self._fetcher: Any = None
        self._batches: Iterator[Any] = iter(())
        # Checkpoints that were missing at the restart, with their callbacks.
        self._missing_checkpoints: dict[str, ModelCheckpoint] = {}
        self._resumes_mid_epoch = False  # the next epoch began before the restart
        self.done = False  # Lightning asks its fetcher this: was that the epoch's last batch?
        self._callback_states: dict[str, CallbackState] = {}
        self._configured_schedulers: list[
            LRSchedulerConfig
        ] = []  # the schedulers from configure_optimizers
        self._call_unwrapped_epoch_hooks = self.loop.on_advance_start  # without our wrapper
        self._wrap_loops()
        if trainer.reload_dataloaders_every_n_epochs:
            self.warn(
                "the loaders of reload_dataloaders_every_n_epochs",
                "Build them from the number of the epoch alone",
            )

    def _wrap_loops(self) -> None:
        """Wrap the methods of Lightning's loops, to follow the training and to mark long phases."""
        trainer = self.trainer
        wrap = partial(self._patches.wrap, FIT_LOOP)
        wrap(
            self.loop,
            run=self._run_fit_loop,
            setup_data=self._setup_data,
            on_run_start=self._begin_fit,
        )
        wrap(
            self.loop,
            on_advance_start=self._call_epoch_hooks,
            on_advance_end=self._end_epoch,
            on_run_end=self._end_fit,
        )
        wrap(
            self.epoch_loop,
            reset=self._unless_midway,
            on_run_start=self._begin_epoch,
            advance=self._advance,
        )
        # Lightning's signal handlers would stop the ranks at different steps.
        wrap(trainer._signal_connector, register_signal_handlers=lambda _: None)
        # Evaluation and saving may take long without a step, and must not look like a hang.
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
        """Return the objects whose plain attributes the snapshots save too."""
        trainer = self.trainer
        return [
            owner
            for owner in (trainer.lightning_module, trainer.datamodule, trainer, *trainer.callbacks)
            if owner is not None
        ]

    def _read_checkpoint(
        self, read: Callable[..., None], path: str | Path | None = None, *args: Any, **options: Any
    ) -> None:
        """Wrap Lightning's ``resume_start``: skip ``ckpt_path`` if our saved state replaces it."""
        may_skip = (
            path
            and self.trainer.state.fn == "fit"
            and self._can_skip_checkpoint(Path(path).resolve())
        )
        if may_skip and self.saved_steps:
            announce_skipped(path)
            path = None
        read(path, *args, **options)

    def _can_skip_checkpoint(self, path: Path) -> bool:
        """Whether the job may have written this checkpoint, and no hook of the script needs it.

        The job may have written it if it lies in a folder of the checkpoint callbacks or the
        loggers. The script's own load hooks would not run if we skipped it, so then we skip it only
        if it is damaged.
        """
        trainer = self.trainer
        folders = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
        # A logger's root has the versions from before the restart.
        folders += [logger.root_dir for logger in trainer.loggers]
        load_hooks = [
            owner.on_load_checkpoint for owner in (trainer.lightning_module, *trainer.callbacks)
        ]
        if trainer.datamodule is not None:
            load_hooks.append(trainer.datamodule.load_state_dict)
        has_script_hook = not all(
            hook.__module__.startswith(("lightning.", "pytorch_lightning.")) for hook in load_hooks
        )
        if not any(path.is_relative_to(Path(folder).resolve()) for folder in folders if folder):
            return False
        return not (has_script_hook and is_intact(path, trainer.world_size))

    def _note_schedulers(self, setup: Callable[[Trainer], None], trainer: Trainer) -> None:
        """Wrap the strategy's ``setup``, and remember the schedulers that it creates.

        StochasticWeightAveraging drops them if it loads a checkpoint, but each start needs the same
        parts.
        """
        setup(trainer)
        self._configured_schedulers = list(trainer.lr_scheduler_configs)

    def _run_fit_loop(self, run: Callable[[], None]) -> None:
        with self.data.count_worker_starts(), ExitStack() as wrappers:
            # Callbacks such as LearningRateMonitor go to the loggers directly. Without a logger,
            # the values of ``self.log`` get only as far as the connector.
            for logger in self.trainer.loggers or [self.trainer._logger_connector]:
                wrappers.enter_context(FIT_LOOP.wrap(logger, log_metrics=self._log))
            run()

    def _log(self, log: Callable[..., Any], /, metrics: Any, *args: Any, **options: Any) -> Any:
        self.note_logs(metrics)
        return log(metrics, *args, **options)

    def _find_parts(self) -> dict[str, Any]:
        """Return the trainer's objects that a snapshot saves, by the names of their parts."""
        trainer = self.trainer
        parts = {"model": trainer.model, "datamodule": trainer.datamodule}
        for index, optimizer in enumerate(trainer.optimizers):
            parts[f"optimizer{index}"] = optimizer
        # StochasticWeightAveraging drops the schedulers if it loads a checkpoint. Each start needs
        # the same parts, so then use the schedulers that we have noted at setup.
        for index, config in enumerate(trainer.lr_scheduler_configs or self._configured_schedulers):
            parts[f"scheduler{index}"] = config.scheduler
        parts["scaler"] = getattr(trainer.precision_plugin, "scaler", None)
        parts["module_modes"] = ModuleModes(trainer.lightning_module)
        return {name: part for name, part in parts.items() if part is not None}

    def _setup_data(self, setup_data: Callable[[], None]) -> None:
        """Let Lightning set up the loaders, but not start them. We start them with each epoch.

        Lightning starts them right after ``_load_combined_loader_states``. So from that call until
        ``setup_data`` returns, we make all loaders yield nothing.
        """

        def load_states(load: Callable[[], None]) -> None:
            stack.enter_context(suppress_loaders())
            load()

        with (
            FIT_LOOP.wrap(self.loop, _load_combined_loader_states=load_states) as stack,
            FIT_SHRINKING.wrap(
                self.trainer.strategy, process_dataloader=self._shrinking.adopt_loader
            ),
        ):
            setup_data()

    def _begin_fit(self, begin: Callable[[], None]) -> None:
        """Call the hooks for the start of training, and then restore the saved state."""
        begin()
        # One of those hooks has called keepstep.start, so the script protects this fit itself.
        # Remove our wrappers, and only start the loaders that we have held back.
        if self._is_added and is_left_to_script():
            self._patches.close()
            self._patches.wrap(FIT_LOOP, self.epoch_loop, on_run_start=self._start_idle_loaders)
            return
        trainer = self.trainer
        trainer_parts = self._find_parts()
        if trainer.datamodule is not None and trainer.datamodule.state_dict():
            self.warn(
                "what loaders copy from the data module's state",
                "They are built before it is restored. Use a fixed seed for them",
            )
        self.track_attributes(trainer_parts | self.script_parts)
        self._callback_states = find_callback_states(trainer)
        self._is_saving = True
        self.restore(self._save_progress, self._load_progress, self._shrinking, **trainer_parts)
        assert self.run.training is not None
        # Each snapshot records where the CSV logs end, and a restart cuts them back to there.
        positions = self.run.training.attach("csv_logs", partial(read_log_positions, trainer))
        if positions and not SOURCES.is_foreign:
            rewind_logs(trainer, positions)

    def _start_idle_loaders(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        """Start the loaders that ``_setup_data`` held back, in a fit left to the script."""
        self._patches.close()
        begin(iter(fetcher))

    def _call_epoch_hooks(self, call_hooks: Callable[[], None]) -> None:
        """Call an epoch's start hooks, and follow what averaging or unfreezing change."""
        if self._resumes_mid_epoch:  # the restore has called them
            return
        # Without a callback for weight averaging or unfreezing, there is nothing to follow.
        if not self._callback_states:
            call_hooks()
            return
        trainer = self.trainer
        training = self.run.training
        assert training is not None
        structures_before = list(map(optimizer_structure, trainer.optimizers))
        # Averaging may replace the weights. A phase waits for a snapshot that still reads them.
        self.in_phase("eval", call_hooks)
        if self._has_callback("BaseFinetuning"):
            structures = list(map(optimizer_structure, trainer.optimizers))
            # Unfreezing has added parameters to an optimizer. A restart repeats that, so the new
            # structure is no error.
            if structures_before != structures:
                training.accept_changes()

        # A hook may have put in a new optimizer or scheduler, which is not among the saved parts.
        must_be_saved = list(trainer.optimizers)
        if not self._has_callback("StochasticWeightAveraging"):  # it saves its own scheduler
            must_be_saved += [config.scheduler for config in trainer.lr_scheduler_configs]
        saved_ids = set(map(id, training.parts.values()))
        if not saved_ids.issuperset(map(id, must_be_saved)):
            self.warn(
                "the optimizer or scheduler that a callback has put in",
                "Create it in configure_optimizers",
            )

    def _unless_midway(self, method: Callable[[], None]) -> None:
        if not self._resumes_mid_epoch:
            method()

    def _begin_epoch(self, _: Any, fetcher: Any) -> None:
        """Replace the start of the epoch loop: we read the fetcher, from the saved position."""
        self._resumes_mid_epoch = False
        self._fetcher = fetcher
        self._batches = self.data.batches(
            fetcher, fetcher.combined_loader.flattened, self.trainer.current_epoch
        )

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Count the last update, then train the next batch with this object as the fetcher."""
        self.finish_step()
        advance(self)

    def __next__(self) -> Any:
        """Return the next batch, and set ``done`` if it is the epoch's last, as a fetcher does."""
        batch = self._shrinking.split_group(next(self._batches))
        # Add 1, because Lightning counts this batch as ready only after it has fetched it.
        self.done = (
            self._fetcher.done
            or self.epoch_loop.batch_progress.current.ready + 1 >= self.loop.max_batches
        )
        return batch

    def end_batch(self, outputs: Any) -> None:
        """Note the batch's loss, and whether the optimizer has updated after it.

        An update sets ``has_uncounted_update``, so that ``finish_step`` later counts it as a step.
        """
        if not self._is_saving:
            return
        trainer = self.trainer
        progress = self.epoch_loop.batch_progress
        # DeepSpeed's windows go on across the end of an epoch.
        if is_deepspeed_engine(trainer.model):
            self.has_uncounted_update = not has_open_window(trainer.model)
        else:
            epoch_ends_window = (
                progress.is_last_batch and not trainer.strategy.handles_gradient_accumulation
            )
            self.has_uncounted_update = (
                epoch_ends_window or progress.current.ready % trainer.accumulate_grad_batches == 0
            )
        # If the whole epoch is one step, as at the end of averaging, it must not look like a hang.
        if trainer.accumulate_grad_batches >= self.loop.max_batches:
            PROGRESS.show()
        if outputs and outputs.get("loss") is not None:
            # Lightning has divided the loss by the length of the window.
            self.losses.append(outputs["loss"].detach().mean() * trainer.accumulate_grad_batches)

    def _end_epoch(self, end: Callable[[], None]) -> None:
        self.in_phase("eval", end)
        self.data.taken = 0
        self._batches = iter(())
        self.finish_step()

    def _end_fit(self, end: Callable[[], None]) -> None:
        self.run.save_last_step()  # before on_train_end can change the model
        self.in_phase("save", end)
        self._warn_if_best_is_gone()

    def _save_progress(self) -> dict[str, Any]:
        """Return the state of Lightning's loops and callbacks, for a snapshot."""
        logged = [result for _, result in self.epoch_loop._results.valid_items()]
        return {
            "epochs": self.loop.epoch_progress.state_dict(),
            "batches": self.epoch_loop.state_dict(),
            "midway": self.data.taken > 0,
            # Lightning sets these in the first epoch after it has loaded ckpt_path.
            "restarting": [self.loop.restarting, self.loop._restart_stage],
            "stopped": bool(self.trainer.should_stop),
            "callbacks": self._save_callbacks(),
            "location": current_folders(),
            "metrics": dict(self.trainer.callback_metrics),
            # The metrics whose running average over the epoch a restart loses, for a warning. These
            # are only the ones logged as tensors, because torchmetrics objects are saved.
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

    def _plain_callbacks(self) -> list[Callback]:
        """Return the callbacks for which ``state_dict`` is enough."""
        return [
            callback
            for callback in self.trainer.callbacks
            if callback.state_key not in self._callback_states
        ]

    def _load_progress(self, state: dict[str, Any]) -> None:
        """Bring Lightning's loops and callbacks to the saved result of ``_save_progress``."""
        trainer = self.trainer
        self.loop.epoch_progress.load_state_dict(state["epochs"])
        self.epoch_loop.load_state_dict(state["batches"])
        for name, value in state["metrics"].items():  # Lightning keeps them on the device
            trainer.callback_metrics[name] = (
                value.to(trainer.strategy.root_device) if is_torch_tensor(value) else value
            )
        self._load_restart_rules(state)
        # StochasticWeightAveraging drops the schedulers if Lightning loads a checkpoint.
        if not trainer.lr_scheduler_configs:
            trainer.lr_scheduler_configs.extend(self._configured_schedulers)
        for key, callback_state in self._callback_states.items():
            if key in state["callbacks"]:
                callback_state.load(state["callbacks"][key])
        if state["midway"]:
            self._repeat_epoch_start(state)
        self._resumes_mid_epoch = state["midway"]
        trainer.should_stop = state["stopped"]
        # Load these last, because the repeated hooks may have changed them.
        self._load_plain_callbacks(state)

    def _load_plain_callbacks(self, state: dict[str, Any]) -> None:
        """Load the callbacks for which ``state_dict`` is enough.

        The state of a ModelCheckpoint names files, and this job may keep those in another folder.
        """
        for callback in self._plain_callbacks():
            saved = state["callbacks"].get(callback.state_key)
            if not saved:
                continue
            is_model_checkpoint = (
                callback in self.trainer.checkpoint_callbacks
                and getattr(callback, "dirpath", None)
                and "best_model_path" in saved
            )
            if is_model_checkpoint:
                saved = self._relocate_checkpoints(callback, saved, state["location"])
            callback.load_state_dict(saved)

    def _load_restart_rules(self, state: dict[str, Any]) -> None:
        """Turn off Lightning's rules for resuming, unless they held in the interrupted epoch.

        Loading a state sets ``restarting`` in Lightning's loops, which then correct their counters
        as they would after its own checkpoint. ``on_iteration_done`` clears that flag. It must stay
        only if the snapshot comes from the first epoch after Lightning had loaded ``ckpt_path``.
        """
        self.loop.on_iteration_done()
        if state["midway"]:
            was_restarting, self.loop._restart_stage = state["restarting"]
            if was_restarting:
                self.loop.restarting = True
        self.epoch_loop.on_iteration_done()
        self.epoch_loop.val_loop.on_iteration_done()

    def _repeat_epoch_start(self, state: dict[str, Any]) -> None:
        """Repeat the start hooks of the interrupted epoch: they may set what no snapshot has."""
        with ExitStack() as stack:
            for callback_state in self._callback_states.values():
                stack.enter_context(callback_state.repeating_epoch_start())
            self._call_unwrapped_epoch_hooks()
        # The hooks have counted the start of this epoch a second time.
        self.loop.epoch_progress.load_state_dict(state["epochs"])
        lost_averages = ", ".join(state["averaged"])
        if lost_averages:
            self.warn(
                f"this epoch's average of {lost_averages}",
                "This matters only if a scheduler or a callback monitors it",
            )

    def _relocate_checkpoints(
        self, callback: ModelCheckpoint, saved: dict[str, Any], location: dict[str, str]
    ) -> dict[str, Any]:
        """Bring the files of a ModelCheckpoint to its present folder, and return its new state.

        Lightning would forget the best model if the folder is a new one. So after a plain restart,
        the callback gets its old folder back. Otherwise we copy the files, and rewrite the paths in
        ``saved``. ``location`` has the job's folders at the time of the snapshot.
        """
        old_folder = str(saved.get("dirpath"))
        has_moved = SOURCES.is_foreign or FolderRelocation(location)
        can_keep_folder = not has_moved and os.path.isdir(old_folder)
        # Rank 0 decides, because other nodes may not see its folder.
        if self.trainer.strategy.broadcast(can_keep_folder):
            callback.dirpath = old_folder  # even if the logger has begun a new version

        relocate = partial(self._relocate_file, callback, location["work"], old_folder)
        best_models = {
            relocate(path, is_model=True): score
            for path, score in saved.get("best_k_models", {}).items()
        }
        state = {key: relocate(value, is_model=key in _MODEL_PATHS) for key, value in saved.items()}
        state |= {"dirpath": callback.dirpath, "best_k_models": best_models}

        if state.get("best_model_path") in self._missing_checkpoints:
            # The best checkpoint is gone. If its folder has other files, Lightning has probably
            # deleted it for a better one from after the snapshot. Training repeats those steps and
            # writes the better one again, so that needs no warning.
            may_be_replaced = (
                SOURCES.allows(old_folder) and os.path.isdir(old_folder) and os.listdir(old_folder)
            )
            if not may_be_replaced:
                self.run.warn(
                    EventReason.STATE_NOT_SAVED,
                    state["best_model_path"],
                    describe_loss(saved["best_model_path"]),
                )
        return state

    def _relocate_file(
        self, callback: ModelCheckpoint, old_work: str, old_folder: str, path: Any, is_model: bool
    ) -> Any:
        """Copy one checkpoint to the callback's folder, and return its new path.

        ``path`` is any value of the saved state. One that names no such file is returned unchanged.
        ``is_model`` says that Lightning will use it as the path of a model.
        """
        is_inside = isinstance(path, str) and path.startswith(f"{old_folder}/")
        is_remote = "://" in f"{old_folder}{callback.dirpath}"
        # Lightning loads and deletes these paths, so foreign ones must end up inside our folder.
        if SOURCES.is_foreign and path and (is_model or is_inside):
            new_path = _confine_checkpoint(callback, str(path).removeprefix(f"{old_folder}/"))
        elif is_inside and not is_remote:
            new_path = str(callback.dirpath) + path.removeprefix(old_folder)
        else:
            return path
        # We copy no remote files, so such a file is there only if its path has stayed the same.
        source = os.path.join(old_work, str(path))  # a logger's folder may be relative
        is_there = new_path == path if is_remote else copy_named_file(source, new_path)
        if not is_there and self.trainer.is_global_zero:
            self._missing_checkpoints[new_path] = callback
        return new_path

    def _warn_if_best_is_gone(self) -> None:
        """Warn if one of the best checkpoints has been missing since the restart."""
        for path, callback in self._missing_checkpoints.items():
            is_among_best = path in (callback.best_model_path, *callback.best_k_models)
            if is_among_best and not os.path.exists(path):
                self.run.warn(EventReason.STATE_NOT_SAVED, path, GONE.format(path=path))
