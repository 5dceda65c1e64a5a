"""The Hugging Face callback ``KeepStep``: it resumes ``Trainer.train`` bit for bit, and ends the script when the job is stopped."""

from __future__ import annotations

import json
import os
import sys
import traceback
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import ExportableState

from keepstep.frameworks.internals import require
from keepstep.frameworks.model_files import GONE, SOURCES, copy, copy_named_file, describe_loss
from keepstep.frameworks.pickle_guard import restrict_pickle
from keepstep.frameworks.pytorch.wrapping import unwrap
from keepstep.frameworks.trainers.replay import private_worker_seeds
from keepstep.frameworks.trainers.training import Training, in_job, replaces_checkpoint, wrap
from keepstep.rank.progress import PROGRESS
from keepstep.reasons import EventReason
from keepstep.snapshot.tree import StateError

_STATE = ("epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step", "best_model_checkpoint")
_TOTALS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")  # of the Trainer, for its logs
_DEEPSPEED_ON_CPUS = (
    "Set resources.gpus_per_node, or drop DeepSpeed. To try it on CPUs, set `env: {DS_ACCELERATOR: cpu}` and remove use_cpu. "
    "Several ranks on CPUs also need a patch of accelerate: see docs/how-to/deepspeed-and-fsdp.md"
)
_NO_BEST_MODEL = (
    "KeepStep: training has ended, but its best checkpoint {path} is gone, so load_best_model_at_end would leave you with the last model. "
    "Put that folder back and retry, or retry without load_best_model_at_end. With several trainings, give each its own output_dir"
)


class KeepStep(TrainerCallback):  # type: ignore[misc]
    """``Trainer(callbacks=[KeepStep()])``. ``parts`` are further objects to save, as in ``run.restore``. Does nothing outside a job."""

    def __init__(self, **parts: Any) -> None:
        self._parts = parts

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        if in_job():
            callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))  # no hook gets the trainer
            _Train(next(caller for caller in callers if isinstance(caller, Trainer)), self._parts)

    def on_prediction_step(self, *_: Any, **__: Any) -> None:
        PROGRESS.show()

    on_substep_end = on_prediction_step


def checkpoint_to_load(wanted: Any, output_dir: str) -> Any:
    """Return ``resume_from_checkpoint``, or None if the job may have written that checkpoint itself and KeepStep has the state."""
    is_own = wanted is True or (wanted and Path(wanted).resolve().is_relative_to(Path(output_dir).resolve()))
    return None if is_own and replaces_checkpoint(output_dir) else wanted


class _Train(Training):
    """Runs the trainer's epochs from the restored position."""

    def __init__(self, trainer: Any, parts: dict[str, Any]) -> None:
        require("transformers", Trainer=trainer)
        unsupported = {
            "FSDP of XLA": trainer.is_fsdp_xla_enabled,
            "hyperparameter_search": trainer.hp_search_backend is not None,  # a restart would draw other values
            "a model that transformers shards": getattr(trainer, "is_distributed_loading_by_transformers", False),
            "one process with several GPUs": trainer.args.n_gpu > 1,
        } | {name: getattr(trainer.args, name, False) for name in ("auto_find_batch_size", "ignore_data_skip", "enable_jit_checkpoint")}
        wants_deepspeed = trainer.args.deepspeed or trainer.is_deepspeed_enabled
        remedy = _DEEPSPEED_ON_CPUS if wants_deepspeed else "Without GPUs, pass use_cpu=True to TrainingArguments"
        super().__init__(trainer.args.world_size, remedy, unsupported)
        if wants_deepspeed and not trainer.is_deepspeed_enabled:
            raise StateError(f"KeepStep: accelerate has turned DeepSpeed off. {remedy}")
        self.trainer, self._parts = trainer, parts
        self._epoch, self._resumed = 0, False
        self._lost_best: str | None = None  # the best checkpoint, if it was missing at the restart
        self._shares_folder = False  # with a later training, which began before the restart
        self._began_at = trainer.state.epoch  # as on_epoch_begin saw it
        self._history: tuple[int, str] = (0, "")  # number of log entries, and their lines of JSON
        wrap(trainer, _run_epoch=self._run_epochs, get_batch_samples=self._fetch, training_step=self._train_batch)
        wrap(trainer, get_resumed_dataloader=lambda _, loader, count: loader)  # our position skips the batches
        wrap(trainer, _load_rng_state=lambda load, folder: None if self._resumed else load(folder))
        evaluating, saving = partial(self.in_phase, "eval"), partial(self.in_phase, "save")
        wrap(trainer, evaluate=self.validate, predict=evaluating, _save_checkpoint=saving, _finalize_training=self._finalize)
        wrap(trainer, _evaluate=self._evaluate)
        wrap(trainer.callback_handler, on_epoch_begin=self._track_from_first_epoch)

    def owners(self) -> list[Any]:
        return [unwrap(self.trainer.model), self.trainer, *self.trainer.callback_handler.callbacks]

    def _found(self) -> dict[str, Any]:
        optimizer = getattr(self.trainer.optimizer, "optimizer", self.trainer.optimizer)  # inside accelerate's wrapper
        return {"optimizer": optimizer, "scheduler": self.trainer.lr_scheduler, "scaler": self.trainer.accelerator.scaler}

    def _evaluate(self, evaluate: Any, *args: Any, **options: Any) -> Any:
        return evaluate(*args, **options) if self.attributes else self.validate_first(evaluate, *args, **options)

    def _track_from_first_epoch(self, begin: Any, *args: Any, **options: Any) -> Any:
        if self.attributes is None:
            self.track_attributes(self._found() | self._parts)
        return begin(*args, **options)

    def _run_epochs(self, run_epoch: Any, *, epoch: int, train_dataloader: Any, **options: Any) -> None:
        """Run all remaining epochs in place of the first one, because the trainer has already chosen where its own loop starts."""
        trainer = self.trainer
        self._epoch, self.data.taken = epoch, options["steps_trained_in_current_epoch"]
        self.restore(self._save, self._load, model=options["model"], **self._found(), **self._parts)
        if not self._resumed and self.run.job_steps and trainer.args.load_best_model_at_end:
            self.in_phase("save", _set_aside_best, trainer.args.output_dir)
        if self._resumed:
            options |= {"resume_from_checkpoint": "", "epochs_trained": self._epoch, "steps_trained_in_current_epoch": self.data.taken}
        begun = not self._resumed or self.data.taken > 0
        with private_worker_seeds():
            while self._epoch < trainer.state.num_train_epochs and not trainer.control.should_training_stop:
                if not begun:
                    self._begin_epoch()
                batches = self.data.batches(train_dataloader, [train_dataloader], self._epoch)
                run_epoch(epoch=self._epoch, train_dataloader=_Loader(train_dataloader, batches), **options)
                self._epoch, self.data.taken, begun = self._epoch + 1, 0, False
                self.finish_step()
        self.run._session.save_last_step()  # before the trainer loads its best model
        self._check_best()
        trainer.control.should_training_stop = True

    def _finalize(self, finalize: Any, *args: Any, **options: Any) -> Any:
        settings, limit = self.trainer.args, self.trainer.args.save_total_limit
        if self._shares_folder:
            settings.save_total_limit = None  # the trainer would delete the checkpoints of the later training
        try:
            return self.in_phase("save", finalize, *args, **options)
        finally:
            settings.save_total_limit = limit

    def _begin_epoch(self) -> None:
        trainer, self._began_at = self.trainer, self.trainer.state.epoch
        trainer.control = trainer.callback_handler.on_epoch_begin(trainer.args, trainer.state, trainer.control)

    def _fetch(self, fetch: Any, *args: Any, **options: Any) -> Any:
        self.finish_step()
        return fetch(*args, **options)

    def _train_batch(self, train: Any, *args: Any, **options: Any) -> Any:
        loss = train(*args, **options)
        self.losses.append(loss.detach() * self.trainer.current_gradient_accumulation_steps)  # the trainer has divided it
        self.updated = self.trainer.accelerator.sync_gradients
        return loss

    def _callbacks(self) -> dict[str, Any]:
        stateful = [callback for callback in self.trainer.callback_handler.callbacks if isinstance(callback, ExportableState)]
        return {f"{type(callback).__name__}{i}": callback for i, callback in enumerate(stateful)}

    def _save(self) -> dict[str, Any]:
        trainer, state, (count, text) = self.trainer, self.trainer.state, self._history
        added = "".join(f"{json.dumps(entry, default=str)}\n" for entry in state.log_history[count:])
        self._history = len(state.log_history), text + added
        return {
            "epoch": self._epoch,
            "began_at": self._began_at,
            "midway": self.data.taken > 0,
            "stopped": bool(trainer.control.should_training_stop) and state.global_step < state.max_steps,
            "state": {name: getattr(state, name) for name in _STATE},
            "folders": [os.path.abspath(path or "") for path in (trainer.args.output_dir, state.best_model_checkpoint)],
            "history": self._history[1],  # as text, so that the snapshot keeps its layout
            "totals": {name: getattr(trainer, name) for name in _TOTALS},
            "loss": trainer._tr_loss,
            "callbacks": {name: callback.state().get("attributes", {}) for name, callback in self._callbacks().items()},
        }

    def _load(self, saved: dict[str, Any]) -> None:
        trainer, self._epoch, self._resumed = self.trainer, saved["epoch"], True
        vars(trainer.state).update(_pick_fields(saved["state"], _STATE))
        if not isinstance(trainer.state.best_global_step, int | None):  # the trainer makes a path of it
            raise StateError("restore: the best step of the checkpoint is not a number, so KeepStep did not write it. Use another one")
        trainer.state.log_history = [json.loads(line) for line in saved["history"].splitlines()]
        vars(trainer).update(_pick_fields(saved["totals"], _TOTALS))
        if trainer.state.best_model_checkpoint is not None:
            self._find_best(*saved["folders"])
        trainer._tr_loss.copy_(saved["loss"])
        if saved["midway"]:  # its hooks may set what is in no snapshot
            trainer.state.epoch = saved["began_at"]
            with restrict_pickle(False):  # they read the script's own files
                self._begin_epoch()
            trainer.state.epoch = saved["state"]["epoch"]
        trainer.control.should_training_stop = saved["stopped"] or trainer.state.global_step >= trainer.state.max_steps
        for name, callback in self._callbacks().items():
            vars(callback).update(_pick_fields(saved["callbacks"].get(name, {}), callback.state().get("attributes", {})))

    def _find_best(self, output_dir: str, best: str) -> None:
        """Bring the best checkpoint from the earlier ``output_dir`` into this one, where the trainer looks for it."""
        args, state = self.trainer.args, self.trainer.state
        if SOURCES.is_foreign:  # the trainer loads this folder at the end
            state.best_model_checkpoint = os.path.join(args.output_dir, f"checkpoint-{state.best_global_step}")
        aside = _aside(output_dir, best, state.best_metric)
        if SOURCES.allows(aside) and os.path.isdir(aside):
            best, self._shares_folder = aside, True
        if os.path.dirname(best) == output_dir and (self._shares_folder or not SOURCES.is_foreign):
            state.best_model_checkpoint = os.path.join(args.output_dir, os.path.basename(best))
        copy_named_file(best, state.best_model_checkpoint)
        if args.should_save and not _holds_best(state):
            self._lost_best = state.best_model_checkpoint
            # If a later one has replaced it, the steps that are about to be repeated will write that one again.
            steps = (path.name.removeprefix("checkpoint-") for path in Path(output_dir).glob("checkpoint-*"))
            if not SOURCES.allows(output_dir) or not any(step.isdecimal() and int(step) > state.global_step for step in steps):
                self.run._session.warn(EventReason.STATE_NOT_SAVED, self._lost_best, describe_loss(best))

    def _check_best(self) -> None:
        """Raise StateError if the trainer is about to load a best model that is gone. It would only log a line and keep the last one."""
        state, lost = self.trainer.state, self._lost_best
        if lost is not None and state.best_model_checkpoint == lost and not _holds_best(state):
            self.run._session.warn(EventReason.STATE_NOT_SAVED, lost, GONE.format(path=os.path.abspath(lost)))
            if self.trainer.args.load_best_model_at_end:
                raise StateError(_NO_BEST_MODEL.format(path=os.path.abspath(lost)))
            state.best_model_checkpoint = None


def _pick_fields(saved: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return only the fields that we save. A checkpoint may come from anyone."""
    return {name: value for name, value in saved.items() if name in names}


def _aside(output_dir: str, best: str, score: float) -> str:
    return os.path.join(output_dir, f".{os.path.basename(best)}-{score}")


def _set_aside_best(output_dir: str) -> None:
    """Copy the best checkpoint of the training that last used this folder. A restart loads it again, and this training may overwrite it."""
    newest = max(Path(output_dir).glob("checkpoint-*/trainer_state.json"), key=os.path.getmtime, default=None)
    try:
        state = json.loads(newest.read_text()) if newest else {}
    except ValueError:  # a kill interrupted the write
        return
    if best := state.get("best_model_checkpoint"):
        copy(os.path.join(output_dir, os.path.basename(best)), _aside(output_dir, best, state["best_metric"]), replace=False)


def _holds_best(state: Any) -> bool:
    """Whether the best checkpoint is complete, and no other training has overwritten it."""
    try:
        found = json.loads(Path(state.best_model_checkpoint, "trainer_state.json").read_text())
    except (OSError, ValueError):
        return False
    return bool(found["global_step"] != state.best_global_step or found["best_metric"] == state.best_metric)


class _Loader:
    """The trainer's loader, with the batches that are left in one epoch."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self._loader, self._batches = loader, batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __iter__(self) -> Iterator[Any]:
        return self._batches
