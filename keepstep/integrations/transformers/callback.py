"""Takes the snapshots of one call of ``Trainer.train``, and resumes it from them.

The ``TrainerLoop`` follows the Trainer's loop, and calls our stage as its ``listener``. After a
restart, the loop *catches up*: it runs through the finished epochs without batches.

``SOURCES`` says where the restored state comes from. It is *foreign* if it comes from
``start_from``: anyone may have written it, so we do not trust its paths, and read only from the
folders that ``SOURCES.allows``.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import TrainerCallback
from transformers import trainer as library
from transformers.trainer_callback import ExportableState

from keepstep.common.stopwatch import PROGRESS
from keepstep.frameworks.pytorch.adapter import check_torch
from keepstep.frameworks.pytorch.wrappers import unwrap_module
from keepstep.integrations.trainers.entry import (
    TrainerPatches,
    Unsupported,
    has_script_restored,
    is_left_to_script,
)
from keepstep.integrations.trainers.training import (
    TrainerStage,
    announce_skipped,
    check_support,
    count_saved_steps,
)
from keepstep.integrations.transformers.fallback import UPGRADE, TrainerFallback
from keepstep.integrations.transformers.shrinking import TrainerShrinking
from keepstep.integrations.transformers.trainer_loop import (
    LogHistoryEncoder,
    LoopPosition,
    TrainerLoop,
    decode_log_history,
)
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.pytorch import WORKER_SEEDS
from keepstep.patches.trainers import FIRST_STEP, LOOP
from keepstep.protocol.reasons import EventReason
from keepstep.state.model_files import (
    GONE,
    SOURCES,
    copy_atomically,
    copy_named_file,
    describe_loss,
)
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers import Trainer, TrainerState

_STATE_FIELDS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
# The attributes from which the Trainer computes its logs.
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
    trainer: Trainer,
    checkpoint: str | bool | None,
    fallback: TrainerFallback,
    call: ExitStack,
) -> str | bool | None:
    """Prepare a call of ``Trainer.train``, or give ``fallback`` the obstacle.

    ``checkpoint`` is the script's ``resume_from_checkpoint``. Return the value to use instead.
    ``call`` is closed when ``train`` returns.
    """
    patches = TrainerPatches(trainer)
    try:
        # The script makes KeepStep's calls itself, and has not given the trainer our callback.
        if _find_script_callback(trainer) is None and is_left_to_script():
            raise Unsupported(*_WITHOUT_RESTORE)
        _check_trainer(trainer)
    except Unsupported as error:
        fallback.obstacle = error.report
        return fallback.choose_checkpoint(checkpoint)
    shrinking = TrainerShrinking(trainer, patches)
    loop = TrainerLoop(trainer, patches, call)

    # Start our stage after the callbacks' ``on_train_begin``. Check the trainer again there, this
    # time with the attributes that ``train`` has set on it.
    def begin_training(notify: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        loop.note_start()
        control = notify(*args, **options)
        if _find_script_callback(trainer) is None and has_script_restored():
            # A callback has just called run.restore, so the script protects this training itself.
            return control
        try:
            _check_trainer(trainer, trainer=trainer)
            loop.listener = _TransformersStage(trainer, loop, shrinking, fallback, patches, call)
        except Unsupported as error:
            fallback.obstacle = error.report
        return control

    call.enter_context(LOOP.wrap(trainer.callback_handler, on_train_begin=begin_training))
    if not count_saved_steps(fallback.caller):
        return fallback.choose_checkpoint(checkpoint)
    # We have a saved state. It replaces a checkpoint in the output folder, which this job may have
    # written. The Trainer still loads any other one, and we restore on top of that.
    output_dir = trainer.args.output_dir
    # True stands for the newest checkpoint in the output folder.
    is_in_output_dir = checkpoint is True or (
        checkpoint and Path(checkpoint).resolve().is_relative_to(Path(output_dir).resolve())
    )
    if is_in_output_dir:
        announce_skipped(output_dir)
        return None
    # Hide that checkpoint's step from the loop, because our saved position may lie before it.
    loop.start_at_zero()
    return checkpoint


def _find_script_callback(trainer: Trainer) -> PartsCallback | None:
    """Return the KeepStep callback that the script has given to the trainer, if any."""
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, PartsCallback):
            return callback
    return None


def _check_trainer(trainer: Trainer, /, **owners: Any) -> None:
    """Raise Unsupported if we should take no snapshots of this trainer.

    The ``check`` calls make sure that the libraries have the internals that we patch. ``owners``:
    further objects to check for them.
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
    }
    for name in ("auto_find_batch_size", "ignore_data_skip", "enable_jit_checkpoint"):
        unsupported[name] = getattr(args, name, False)
    wants_deepspeed = args.deepspeed or trainer.is_deepspeed_enabled
    # The advice for a trainer that has not joined all of the job's ranks, or has lost DeepSpeed.
    remedy = (
        _DEEPSPEED_ON_CPUS
        if wants_deepspeed
        else "Without GPUs, pass use_cpu=True to TrainingArguments"
    )
    check_support(args.world_size, remedy, unsupported)
    if wants_deepspeed and not trainer.is_deepspeed_enabled:
        raise Unsupported("accelerate has turned DeepSpeed off", remedy)


def _show_progress(notify: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Wrap an event of the callbacks, so that it counts as a sign of progress."""
    PROGRESS.show()
    return notify(*args, **options)


class _TransformersStage(TrainerStage):
    """Saves and restores the state of a trainer, as the listener of its loop."""

    def __init__(
        self,
        trainer: Trainer,
        loop: TrainerLoop,
        shrinking: TrainerShrinking,
        fallback: TrainerFallback,
        patches: TrainerPatches,
        call: ExitStack,
    ) -> None:
        self.trainer = trainer
        self._loop = loop
        self._shrinking = shrinking
        self._fallback = fallback
        self._until_train_returns = call
        callback = _find_script_callback(trainer)
        super().__init__(fallback, callback.parts if callback else {}, is_added=callback is None)
        self._lost_best: str | None = None  # the best checkpoint, if it was missing at the restart
        # Whether a later training, which began before the restart, uses the same output folder.
        self._shares_folder = False
        self._history = LogHistoryEncoder()
        self._loss_sum = torch.zeros(())  # the loop's sum since its last log entry
        self._has_pending_loss = False  # that sum is restored, and the loop does not have it yet
        # A resumed training must not repeat ``eval_on_start``, so override it until the first
        # epoch.
        self._validates_first = trainer.args.eval_on_start and not self.saved_steps
        self._until_first_epoch = call.enter_context(
            LOOP.replace(trainer.args, eval_on_start=self._validates_first)
        )
        # The wrappers in ``patches`` may outlive ``train``, to announce later evaluations. Those in
        # ``call`` end with it.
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
                on_log=self._log,
            )
        )

    def owners(self) -> list[Any]:
        """Return the objects whose changing attributes the snapshots save too."""
        return [
            unwrap_module(self.trainer.model),
            self.trainer,
            *self.trainer.callback_handler.callbacks,
        ]

    def _find_parts(self) -> dict[str, Any]:
        trainer = self.trainer
        return {
            "model": trainer.model_wrapped,
            # Take the optimizer out of accelerate's wrapper.
            "optimizer": getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
        }

    def _evaluate(self, evaluate: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Wrap ``Trainer.evaluate``. With ``eval_on_start``, the first call precedes training."""
        if not self._validates_first:
            return self.validate(evaluate, *args, **options)
        self._validates_first = False
        return self.validate_first(self.validate, evaluate, *args, **options)

    def _log(
        self,
        notify: Callable[..., Any],
        args: Any,
        state: Any,
        control: Any,
        logs: Any,
        **options: Any,
    ) -> Any:
        """Wrap ``on_log``. Read the logs afterward, because callbacks may add to them."""
        control = notify(args, state, control, logs, **options)
        self.note_logs(logs)
        return control

    def _track_from_first_epoch(
        self, begin: Callable[..., Any], /, *args: Any, **options: Any
    ) -> Any:
        """Wrap ``on_epoch_begin``: at the first epoch, begin to track the owners' attributes."""
        if self.attributes is None:
            self._until_first_epoch.close()
            self.track_attributes(self._find_parts() | self.script_parts)
        return begin(*args, **options)

    def begin(self) -> None:
        """Restore the state and the loop's position. The first batch comes next."""
        trainer = self.trainer
        # The loop reads our batches, so nothing prevents snapshots now.
        self._fallback.obstacle = None
        # ``data.taken`` counts the batches read in this epoch. It starts above 0 if the Trainer has
        # loaded its own checkpoint from the middle of an epoch. A restore overwrites it.
        self.data.taken = self._loop.position.batches
        self._until_train_returns.enter_context(self.data.count_worker_starts())
        self.restore(
            self._save_progress, self._load_progress, self._shrinking, **self._find_parts()
        )
        # An earlier training of this job may have its best checkpoint in the same folder. Copy that
        # before we overwrite it, because a restart loads it again.
        follows_other_training = not self.saved_steps and self.run.job_steps
        if follows_other_training and trainer.args.load_best_model_at_end:
            self.in_phase("save", _set_aside_best, trainer.args.output_dir)

    def batches(self, loader: DataLoader[Any]) -> Iterator[Any]:
        return self.data.batches(loader, [loader], self._loop.position.epoch)

    def _train_batch(
        self, train: Callable[..., torch.Tensor], /, *args: Any, **options: Any
    ) -> torch.Tensor:
        """Wrap ``training_step``: note the loss, and whether an update follows this batch."""
        trainer = self.trainer
        loss = train(*args, **options)
        if self._loop.listener is None:
            return loss
        # The Trainer has divided the loss by the length of the accumulation window.
        divisor = getattr(
            trainer, "current_gradient_accumulation_steps", trainer.args.gradient_accumulation_steps
        )
        self.losses.append(loss.detach() * divisor)
        self.has_uncounted_update = trainer.accelerator.sync_gradients
        return self._add_pending_loss(loss) if self._has_pending_loss else loss

    def _add_pending_loss(self, loss: torch.Tensor) -> torch.Tensor:
        """Return the first loss after a restart, plus the restored sum since the last log entry.

        We cannot set the loop's sum, because it may be in a local variable.
        """
        trainer = self.trainer
        self._has_pending_loss = False
        # The loop replaces a NaN or infinite loss with the average since its last log entry. Do the
        # same here, or the loop would drop the restored sum along with it.
        if trainer.args.logging_nan_inf_filter and not loss.isfinite():
            loss = self._loss_sum / (
                1 + trainer.state.global_step - trainer._globalstep_last_logged
            )
        return self._loss_sum + loss

    def _log_save_evaluate(
        self, method: Callable[..., Any], tr_loss: torch.Tensor, *args: Any, **options: Any
    ) -> Any:
        """Wrap ``_maybe_log_save_evaluate``: follow the loop's sum of losses, and end epochs.

        The loop calls it last in each step, and once more at the end of each epoch.
        """
        loop = self._loop
        control = self.trainer.control
        if loop.listener is None:
            return method(tr_loss, *args, **options)
        # No batch has run since the restart, so the loop's sum still lacks the restored one.
        if self._has_pending_loss:
            tr_loss += self._loss_sum  # in place, so that the loop has it too
        self._loss_sum = tr_loss
        self._has_pending_loss = False
        # Epochs that ended before the restart must not log, evaluate or save again.
        if not loop.is_catching_up:
            may_take_long = control.should_save or control.should_evaluate
            with self.run.phase("save") if may_take_long else nullcontext():
                method(tr_loss, *args, **options)
        if loop.has_epoch_ended:
            self._end_epoch()
        return None

    def _end_epoch(self) -> None:
        """Move to the next epoch, count the last update, and end the training if it is over."""
        trainer = self.trainer
        loop = self._loop
        # Reset the epoch's count of batches. While the loop catches up, the count is the restored
        # one, which belongs to a later epoch.
        if not loop.is_catching_up:
            self.data.taken = 0
        loop.next_epoch()
        self.finish_step()
        is_last_epoch = loop.position.epoch >= trainer.state.num_train_epochs
        if is_last_epoch or trainer.control.should_training_stop:
            self._end_training()

    def _end_training(self) -> None:
        """Take the last snapshot, and prepare for what the Trainer does after its loop."""
        self.run.save_last_step()  # before the trainer loads its best model
        self._check_best()
        self.trainer.control.should_training_stop = True
        # The Trainer makes no more steps, so announce the rest of ``train`` as saving.
        self._until_train_returns.enter_context(self.run.phase("save"))
        # A later training of the script wrote to this folder before the restart. Lift the limit, or
        # the trainer would delete that training's checkpoints.
        if self._shares_folder:
            self._until_train_returns.enter_context(
                LOOP.replace(self.trainer.args, save_total_limit=None)
            )

    def _stateful_callbacks(self) -> dict[str, Any]:
        """Return the callbacks that export a state, by a name that is the same after a restart."""
        stateful = [
            callback
            for callback in self.trainer.callback_handler.callbacks
            if isinstance(callback, ExportableState)
        ]
        return {f"{type(callback).__name__}{i}": callback for i, callback in enumerate(stateful)}

    def _save_progress(self) -> dict[str, Any]:
        """Return the state of the Trainer's loop and callbacks, for a snapshot."""
        trainer = self.trainer
        state = self.trainer.state
        has_stopped_early = (
            bool(trainer.control.should_training_stop) and state.global_step < state.max_steps
        )
        return {
            "epoch": self._loop.position.epoch,
            "batches": self._loop.position.batches,
            # The batches of this epoch that precede the Trainer's checkpoint that we began from.
            "inherited": self._loop.position.inherited,
            "began_at": self._loop.began_at,  # ``state.epoch`` at the start of this epoch
            "midway": self.data.taken > 0,
            "stopped": has_stopped_early,
            "state": {name: getattr(state, name) for name in _STATE_FIELDS},
            "folders": [
                os.path.abspath(path or "")
                for path in (trainer.args.output_dir, state.best_model_checkpoint)
            ],
            **self._history.encode(state.log_history),
            "totals": {name: getattr(trainer, name) for name in _TOTALS if hasattr(trainer, name)},
            "loss": self._loss_sum,
            "callbacks": {
                name: callback.state().get("attributes", {})
                for name, callback in self._stateful_callbacks().items()
            },
        }

    def _load_progress(self, saved: dict[str, Any]) -> None:
        """Bring the Trainer's loop and callbacks to the saved result of ``_save_progress``.

        ``saved["midway"]`` says that the snapshot was taken in the middle of an epoch.
        """
        trainer = self.trainer
        self._loop.position = LoopPosition(saved["epoch"], saved["batches"], saved["inherited"])
        vars(trainer.state).update(_pick_fields(saved["state"], _STATE_FIELDS))
        # The trainer puts this step into a path, and a checkpoint may come from anyone.
        if not isinstance(trainer.state.best_global_step, int | None):
            raise StateError(
                "restore: the best step of the checkpoint is not a number, "
                "so KeepStep did not write it. Use another one"
            )
        trainer.state.log_history = decode_log_history(saved)
        vars(trainer).update(_pick_fields(saved["totals"], _TOTALS))
        if trainer.state.best_model_checkpoint is not None:
            self._relocate_best_checkpoint(*saved["folders"])
        # The loop keeps its sum of losses in a local variable, so we add this one to it later.
        self._loss_sum = saved["loss"].to(trainer.args.device, copy=True)
        self._has_pending_loss = True
        if saved["midway"]:
            self._repeat_epoch_start(saved)
        trainer.control.should_training_stop = (
            saved["stopped"] or trainer.state.global_step >= trainer.state.max_steps
        )
        # The user has shortened the training, so leave out the rest of this epoch.
        if trainer.control.should_training_stop and saved["midway"]:
            self._loop.position = LoopPosition(saved["epoch"] + 1)
        for name, callback in self._stateful_callbacks().items():
            saved_attributes = saved["callbacks"].get(name, {})
            exported_names = callback.state().get("attributes", {})
            vars(callback).update(_pick_fields(saved_attributes, exported_names))

    def _repeat_epoch_start(self, saved: dict[str, Any]) -> None:
        """Repeat the start hooks of the interrupted epoch: they may set what no snapshot has."""
        trainer = self.trainer
        # Show the hooks the value that ``state.epoch`` had when they first ran.
        trainer.state.epoch = saved["began_at"]
        self._loop.began_at = saved["began_at"]
        trainer.control = trainer.callback_handler.call_event(
            "on_epoch_begin", trainer.args, trainer.state, trainer.control
        )
        trainer.state.epoch = saved["state"]["epoch"]

    def _relocate_best_checkpoint(self, old_output_dir: str, best: str) -> None:
        """Bring the checkpoint ``best`` into the present ``output_dir``, where the trainer looks.

        Warn if it is lost.
        """
        args = self.trainer.args
        state = self.trainer.state
        if SOURCES.is_foreign:
            # The trainer loads this folder at the end, so do not trust the saved path.
            state.best_model_checkpoint = os.path.join(
                args.output_dir, f"checkpoint-{state.best_global_step}"
            )
        # If a later training has used the same folder, it has first copied our best checkpoint
        # aside. Take that copy, because the original may be overwritten.
        copy_aside = _best_copy_path(old_output_dir, best, state.best_metric)
        if SOURCES.allows(copy_aside) and os.path.isdir(copy_aside):
            best = copy_aside
            self._shares_folder = True
        # If the checkpoint was in the old output folder, it keeps its name in the present one.
        keeps_name = self._shares_folder or not SOURCES.is_foreign
        if keeps_name and os.path.dirname(best) == old_output_dir:
            state.best_model_checkpoint = os.path.join(args.output_dir, os.path.basename(best))
        copy_named_file(best, state.best_model_checkpoint)

        if args.should_save and not _is_best_intact(state):
            self._lost_best = state.best_model_checkpoint
            # If the folder has a checkpoint from after the snapshot, the Trainer has probably
            # deleted the best one for a better one. Training repeats those steps and writes the
            # better one again, so that needs no warning.
            may_be_replaced = SOURCES.allows(old_output_dir) and _has_checkpoint_after(
                old_output_dir, state.global_step
            )
            if not may_be_replaced:
                self.run.warn(EventReason.STATE_NOT_SAVED, self._lost_best, describe_loss(best))

    def _check_best(self) -> None:
        """Warn if the best checkpoint was missing at the restart, and has not been written again.

        Raise StateError if the trainer is about to load it, because the trainer would only log a
        line and keep the last model. Otherwise forget its path.
        """
        state = self.trainer.state
        lost = self._lost_best
        if lost is not None and state.best_model_checkpoint == lost and not _is_best_intact(state):
            self.run.warn(
                EventReason.STATE_NOT_SAVED, lost, GONE.format(path=os.path.abspath(lost))
            )
            if self.trainer.args.load_best_model_at_end:
                raise StateError(_NO_BEST_MODEL.format(path=os.path.abspath(lost)))
            state.best_model_checkpoint = None


def _pick_fields(saved: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return only the fields that we save. A checkpoint may come from anyone."""
    return {name: value for name, value in saved.items() if name in names}


def _has_checkpoint_after(output_dir: str, step: int) -> bool:
    for path in Path(output_dir).glob("checkpoint-*"):
        number = path.name.removeprefix("checkpoint-")
        if number.isdecimal() and int(number) > step:
            return True
    return False


def _best_copy_path(output_dir: str, best: str, score: float) -> str:
    return os.path.join(output_dir, f".{os.path.basename(best)}-{score}")


def _set_aside_best(output_dir: str) -> None:
    """Copy the best checkpoint of the previous training that used this folder to a hidden name.

    After a restart, the script runs the previous training again, which loads its best checkpoint.
    By then, the training that begins now may have overwritten the original.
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


def _is_best_intact(state: TrainerState) -> bool:
    """Whether the best checkpoint is complete, and no other training has overwritten it."""
    try:
        on_disk = json.loads(Path(state.best_model_checkpoint, "trainer_state.json").read_text())
    except (OSError, ValueError):
        return False
    # It counts as overwritten only if it has our best step but another score, which means that
    # another training wrote it.
    return bool(
        on_disk["global_step"] != state.best_global_step
        or on_disk["best_metric"] == state.best_metric
    )
