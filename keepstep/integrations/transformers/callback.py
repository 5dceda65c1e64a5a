"""Takes the snapshots of one call of ``Trainer.train``, and resumes it from them."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import TrainerCallback
from transformers import trainer as library
from transformers.trainer_callback import ExportableState

from keepstep.common.progress import PROGRESS
from keepstep.frameworks.pytorch.adapter import check_torch
from keepstep.frameworks.pytorch.loaders.replay import isolate_worker_seeds
from keepstep.frameworks.pytorch.wrappers import unwrap_module
from keepstep.integrations.trainers.auto_callback import has_script_restored, is_left_to_script
from keepstep.integrations.trainers.support import TrainerPatches, Unsupported
from keepstep.integrations.trainers.training import (
    TrainerStage,
    check_support,
    expect_training,
    has_saved_state,
    replaces_checkpoint,
)
from keepstep.integrations.transformers.fallback import UPGRADE, TrainerCheckpointFallback
from keepstep.integrations.transformers.trainer_loop import LoopPosition, TrainerLoop
from keepstep.patches.data import WORKER_SEEDS
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.transformers import FIRST_STEP, LOOP
from keepstep.reasons import EventReason
from keepstep.state.model_files import (
    GONE,
    SOURCES,
    copy_atomically,
    copy_named_file,
    describe_loss,
)
from keepstep.state.pickle_guard import restrict_pickle
from keepstep.state.tree import StateError

_STATE = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
# Of the Trainer, for its logs.
_TOTALS = ("_total_loss_scalar", "_globalstep_last_logged", FIRST_STEP, "current_flos")
_DEEPSPEED_ON_CPUS = (
    "Set resources.gpus_per_node, or drop DeepSpeed. "
    "To try it on CPUs, set `env: {DS_ACCELERATOR: cpu}` and remove use_cpu. "
    "Several ranks on CPUs also need a patch of accelerate: see docs/how-to/deepspeed-and-fsdp.md"
)
_WITHOUT_RESTORE = (
    "The script calls keepstep.start(), but not run.restore",
    "Set `framework: transformers`, and remove run.step",
)
_NO_BEST_MODEL = (
    "KeepStep: training has ended, but its best checkpoint {path} is gone, "
    "so load_best_model_at_end would leave you with the last model. "
    "Put that folder back and retry, or retry without load_best_model_at_end. "
    "With several trainings, give each its own output_dir"
)


class PartsCallback(TrainerCallback):  # type: ignore[misc]
    """The base of ``keepstep.transformers.KeepStep``. It holds further objects to save."""

    parts: dict[str, Any]


def prepare_snapshots(
    trainer: Any, checkpoint: Any, fallback: TrainerCheckpointFallback, call: ExitStack
) -> Any:
    """Prepare a call of ``Trainer.train``, or give ``fallback`` the obstacle.

    Return the checkpoint that the Trainer should load.
    """
    patches = TrainerPatches(trainer)
    try:
        if _own_callback(trainer) is None and is_left_to_script():
            raise Unsupported(*_WITHOUT_RESTORE)
        _check_trainer(trainer)
        fallback.refuse_if_abandoned()
    except Unsupported as error:
        fallback.obstacle = error.reason, error.remedy
        return fallback.choose(checkpoint)
    loop = TrainerLoop(trainer, patches, call)

    def begin_training(notify: Any, /, *args: Any, **options: Any) -> Any:
        loop.note_start()
        control = notify(*args, **options)
        if _own_callback(trainer) is None and has_script_restored():  # in one of those hooks
            return control
        try:
            _check_trainer(trainer, trainer=trainer)
            loop.listener = _TransformersStage(trainer, loop, fallback, patches, call)
        except Unsupported as error:
            fallback.obstacle = error.reason, error.remedy
        return control

    call.enter_context(LOOP.wrap(trainer.callback_handler, on_train_begin=begin_training))
    if not has_saved_state(fallback.step_down.hyperparameters):
        return fallback.choose(checkpoint)
    output_dir = trainer.args.output_dir
    is_own = checkpoint is True or (
        checkpoint and Path(checkpoint).resolve().is_relative_to(Path(output_dir).resolve())
    )
    if is_own and replaces_checkpoint(output_dir, fallback.step_down.hyperparameters):
        return None
    loop.start_at_zero()
    return checkpoint


def _own_callback(trainer: Any) -> PartsCallback | None:
    return next(
        (
            callback
            for callback in trainer.callback_handler.callbacks
            if isinstance(callback, PartsCallback)
        ),
        None,
    )


def _check_trainer(trainer: Any, /, **owners: Any) -> None:
    """Raise Unsupported if we should take no snapshots of this trainer.

    ``owners``: further objects for ``LOOP.check``.
    """
    try:
        check_torch()
        LOOP.check(module=library, Trainer=library.Trainer, **owners)
        WORKER_SEEDS.check(DataLoader=torch.utils.data.DataLoader)
    except PatchMismatch as error:
        raise Unsupported(str(error), UPGRADE) from None
    args = trainer.args
    unsupported = {
        "FSDP of XLA": getattr(trainer, "is_fsdp_xla_enabled", False),
        "hyperparameter_search": getattr(trainer, "hp_search_backend", None) is not None,
        "a model that transformers shards": getattr(
            trainer, "is_distributed_loading_by_transformers", False
        ),
        "several GPUs in one process": args.n_gpu > 1,
        "past_index": getattr(args, "past_index", -1) >= 0,
    } | {
        name: getattr(args, name, False)
        for name in ("auto_find_batch_size", "ignore_data_skip", "enable_jit_checkpoint")
    }
    wants_deepspeed = args.deepspeed or trainer.is_deepspeed_enabled
    remedy = (
        _DEEPSPEED_ON_CPUS
        if wants_deepspeed
        else "Without GPUs, pass use_cpu=True to TrainingArguments"
    )
    check_support(args.world_size, remedy, unsupported)
    if wants_deepspeed and not trainer.is_deepspeed_enabled:
        raise Unsupported("accelerate has turned DeepSpeed off", remedy)


def _show_progress(notify: Any, /, *args: Any, **options: Any) -> Any:
    PROGRESS.show()
    return notify(*args, **options)


class _TransformersStage(TrainerStage):
    """Saves and restores the state of a trainer, as the listener of its loop."""

    def __init__(
        self,
        trainer: Any,
        loop: TrainerLoop,
        fallback: TrainerCheckpointFallback,
        patches: TrainerPatches,
        call: ExitStack,
    ) -> None:
        self.trainer = trainer
        self._loop = loop
        self._fallback = fallback
        self._call = call
        callback = _own_callback(trainer)
        self._parts = callback.parts if callback else {}
        super().__init__(
            trainer.args.world_size, "", {}, None if self._parts else fallback.step_down
        )
        expect_training(fallback.step_down.hyperparameters)
        self._resumed = False
        self._lost_best: str | None = None  # the best checkpoint, if it was missing at the restart
        self._shares_folder = False  # with a later training, which began before the restart
        self._history: tuple[int, str] = (0, "")  # number of log entries, and their lines of JSON
        self._loss = torch.zeros(())  # the loop's sum since its last log entry
        self._owes_loss = False  # that sum is restored, and the loop does not have it yet
        self._validates_first = trainer.args.eval_on_start and not self.run._session.stage.steps
        self._until_first_epoch = call.enter_context(
            LOOP.replace(trainer.args, eval_on_start=self._validates_first)
        )
        patches.wrap(
            LOOP,
            trainer,
            training_step=self._train_batch,
            _maybe_log_save_evaluate=self._log_save_evaluate,
        )
        patches.wrap(LOOP, trainer, evaluate=self._evaluate, predict=partial(self.in_phase, "eval"))
        patches.wrap(LOOP, trainer.callback_handler, on_prediction_step=_show_progress)
        call.enter_context(
            LOOP.wrap(
                trainer.callback_handler,
                on_epoch_begin=self._track_from_first_epoch,
                on_substep_end=_show_progress,
            )
        )

    def owners(self) -> list[Any]:
        return [
            unwrap_module(self.trainer.model),
            self.trainer,
            *self.trainer.callback_handler.callbacks,
        ]

    def _found(self) -> dict[str, Any]:
        trainer = self.trainer
        return {
            "model": trainer.model_wrapped,
            # Inside accelerate's wrapper.
            "optimizer": getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
        }

    def _evaluate(self, evaluate: Any, /, *args: Any, **options: Any) -> Any:
        if not self._validates_first:
            return self.validate(evaluate, *args, **options)
        self._validates_first = False
        return self.validate_first(self.validate, evaluate, *args, **options)

    def _track_from_first_epoch(self, begin: Any, /, *args: Any, **options: Any) -> Any:
        if self.attributes is None:
            self._until_first_epoch.close()
            self.track_attributes(self._found() | self._parts)
        return begin(*args, **options)

    def begin(self) -> None:
        trainer = self.trainer
        self._fallback.obstacle = None
        self.data.taken = self._loop.position.batches
        self._call.enter_context(isolate_worker_seeds())
        self.restore(self._save, self._load, **self._found(), **self._parts)
        # Release 0.2 saved only that count.
        self._loop.position.batches = self._loop.position.batches or self.data.taken
        if not self._resumed and self.run.job_steps and trainer.args.load_best_model_at_end:
            self.in_phase("save", _set_aside_best, trainer.args.output_dir)

    def batches(self, loader: Any) -> Iterator[Any]:
        return self.data.batches(loader, [loader], self._loop.position.epoch)

    def fall_back(self, reason: str, remedy: str) -> None:
        self._loop.release()
        self._fallback.obstacle = reason, remedy
        self._fallback.take_over()

    def _train_batch(self, train: Any, /, *args: Any, **options: Any) -> Any:
        trainer = self.trainer
        loss = train(*args, **options)
        if self._loop.listener is None:
            return loss
        divisor = getattr(
            trainer, "current_gradient_accumulation_steps", trainer.args.gradient_accumulation_steps
        )
        self.losses.append(loss.detach() * divisor)
        self.updated = trainer.accelerator.sync_gradients
        return self._with_owed_loss(loss) if self._owes_loss else loss

    def _with_owed_loss(self, loss: Any) -> Any:
        """Add the restored sum to the first loss, because the loop may keep its sum in a local
        variable.
        """
        trainer = self.trainer
        self._owes_loss = False
        # The loop would count the average instead.
        if trainer.args.logging_nan_inf_filter and not loss.isfinite():
            loss = self._loss / (1 + trainer.state.global_step - trainer._globalstep_last_logged)
        return self._loss + loss

    def _log_save_evaluate(self, method: Any, tr_loss: Any, *args: Any, **options: Any) -> Any:
        """The loop calls this last in each step, and once more at the end of each epoch."""
        loop = self._loop
        control = self.trainer.control
        if loop.listener is None:
            return method(tr_loss, *args, **options)
        if self._owes_loss:
            tr_loss += self._loss
        self._loss = tr_loss
        self._owes_loss = False
        if not loop.is_catching_up:
            with (
                self.run.phase("save")
                if control.should_save or control.should_evaluate
                else nullcontext()
            ):
                method(tr_loss, *args, **options)
        if loop.has_epoch_ended:
            self._end_epoch()
        return None

    def _end_epoch(self) -> None:
        trainer = self.trainer
        loop = self._loop
        if not loop.is_catching_up:
            self.data.taken = 0
        loop.next_epoch()
        self.finish_step()
        if loop.listener and (
            trainer.control.should_training_stop
            or loop.position.epoch >= trainer.state.num_train_epochs
        ):
            self._end_training()

    def _end_training(self) -> None:
        self.run._session.save_last_step()  # before the trainer loads its best model
        self._check_best()
        self.trainer.control.should_training_stop = True
        self._call.enter_context(self.run.phase("save"))
        if self._shares_folder:  # the trainer would delete the checkpoints of the later training
            self._call.enter_context(LOOP.replace(self.trainer.args, save_total_limit=None))

    def _callbacks(self) -> dict[str, Any]:
        stateful = [
            callback
            for callback in self.trainer.callback_handler.callbacks
            if isinstance(callback, ExportableState)
        ]
        return {f"{type(callback).__name__}{i}": callback for i, callback in enumerate(stateful)}

    def _save(self) -> dict[str, Any]:
        trainer = self.trainer
        state = self.trainer.state
        (count, text) = self._history
        added = "".join(
            f"{json.dumps(entry, default=str)}\n" for entry in state.log_history[count:]
        )
        self._history = len(state.log_history), text + added
        return {
            "epoch": self._loop.position.epoch,
            "batches": self._loop.position.batches,
            "inherited": self._loop.position.inherited,
            "began_at": self._loop.began_at,
            "midway": self.data.taken > 0,
            "stopped": bool(trainer.control.should_training_stop)
            and state.global_step < state.max_steps,
            "state": {name: getattr(state, name) for name in _STATE},
            "folders": [
                os.path.abspath(path or "")
                for path in (trainer.args.output_dir, state.best_model_checkpoint)
            ],
            "history": self._history[1],  # as text, so that the snapshot keeps its layout
            "totals": {name: getattr(trainer, name) for name in _TOTALS if hasattr(trainer, name)},
            "loss": self._loss,
            "callbacks": {
                name: callback.state().get("attributes", {})
                for name, callback in self._callbacks().items()
            },
        }

    def _load(self, saved: dict[str, Any]) -> None:
        trainer = self.trainer
        self._resumed = True
        self._loop.position = LoopPosition(
            saved["epoch"], saved.get("batches", 0), saved.get("inherited", 0)
        )
        vars(trainer.state).update(_pick_fields(saved["state"], _STATE))
        # The trainer makes a path of it.
        if not isinstance(trainer.state.best_global_step, int | None):
            raise StateError(
                "restore: the best step of the checkpoint is not a number, "
                "so KeepStep did not write it. Use another one"
            )
        trainer.state.log_history = [json.loads(line) for line in saved["history"].splitlines()]
        vars(trainer).update(_pick_fields(saved["totals"], _TOTALS))
        if trainer.state.best_model_checkpoint is not None:
            self._find_best(*saved["folders"])
        self._loss = saved["loss"].to(trainer.args.device, copy=True)
        self._owes_loss = True
        if saved["midway"]:  # its hooks may set what is in no snapshot
            trainer.state.epoch = self._loop.began_at = saved["began_at"]
            with restrict_pickle(False):  # they read the script's own files
                trainer.control = trainer.callback_handler.call_event(
                    "on_epoch_begin", trainer.args, trainer.state, trainer.control
                )
            trainer.state.epoch = saved["state"]["epoch"]
        trainer.control.should_training_stop = (
            saved["stopped"] or trainer.state.global_step >= trainer.state.max_steps
        )
        # The user has shortened the training.
        if trainer.control.should_training_stop and saved["midway"]:
            self._loop.position = LoopPosition(saved["epoch"] + 1)
        for name, callback in self._callbacks().items():
            vars(callback).update(
                _pick_fields(
                    saved["callbacks"].get(name, {}), callback.state().get("attributes", {})
                )
            )

    def _find_best(self, output_dir: str, best: str) -> None:
        """Bring the best checkpoint from the earlier ``output_dir`` into this one, where the
        trainer looks for it.
        """
        args = self.trainer.args
        state = self.trainer.state
        if SOURCES.is_foreign:  # the trainer loads this folder at the end
            state.best_model_checkpoint = os.path.join(
                args.output_dir, f"checkpoint-{state.best_global_step}"
            )
        aside = _best_copy_path(output_dir, best, state.best_metric)
        if SOURCES.allows(aside) and os.path.isdir(aside):
            best = aside
            self._shares_folder = True
        if os.path.dirname(best) == output_dir and (self._shares_folder or not SOURCES.is_foreign):
            state.best_model_checkpoint = os.path.join(args.output_dir, os.path.basename(best))
        copy_named_file(best, state.best_model_checkpoint)
        if args.should_save and not _holds_best(state):
            self._lost_best = state.best_model_checkpoint
            # If a later one has replaced it, the steps that are about to be repeated will write
            # that one again.
            steps = (
                path.name.removeprefix("checkpoint-")
                for path in Path(output_dir).glob("checkpoint-*")
            )
            if not SOURCES.allows(output_dir) or not any(
                step.isdecimal() and int(step) > state.global_step for step in steps
            ):
                self.run._session.warn(
                    EventReason.STATE_NOT_SAVED, self._lost_best, describe_loss(best)
                )

    def _check_best(self) -> None:
        """Raise StateError if the trainer is about to load a best model that is gone.

        It would only log a line and keep the last one.
        """
        state = self.trainer.state
        lost = self._lost_best
        if lost is not None and state.best_model_checkpoint == lost and not _holds_best(state):
            self.run._session.warn(
                EventReason.STATE_NOT_SAVED, lost, GONE.format(path=os.path.abspath(lost))
            )
            if self.trainer.args.load_best_model_at_end:
                raise StateError(_NO_BEST_MODEL.format(path=os.path.abspath(lost)))
            state.best_model_checkpoint = None


def _pick_fields(saved: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return only the fields that we save. A checkpoint may come from anyone."""
    return {name: value for name, value in saved.items() if name in names}


def _best_copy_path(output_dir: str, best: str, score: float) -> str:
    return os.path.join(output_dir, f".{os.path.basename(best)}-{score}")


def _set_aside_best(output_dir: str) -> None:
    """Copy the best checkpoint of the training that last used this folder.

    A restart loads it again, and this training may overwrite it.
    """
    newest = max(
        Path(output_dir).glob("checkpoint-*/trainer_state.json"), key=os.path.getmtime, default=None
    )
    try:
        state = json.loads(newest.read_text()) if newest else {}
    except ValueError:  # a kill interrupted the write
        return
    best = state.get("best_model_checkpoint")
    if best:
        copy_atomically(
            os.path.join(output_dir, os.path.basename(best)),
            _best_copy_path(output_dir, best, state["best_metric"]),
            replace=False,
        )


def _holds_best(state: Any) -> bool:
    """Whether the best checkpoint is complete, and no other training has overwritten it."""
    try:
        found = json.loads(Path(state.best_model_checkpoint, "trainer_state.json").read_text())
    except (OSError, ValueError):
        return False
    return bool(
        found["global_step"] != state.best_global_step or found["best_metric"] == state.best_metric
    )
