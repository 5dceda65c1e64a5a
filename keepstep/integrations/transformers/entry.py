"""Gives each call of ``Trainer.train`` the best protection that fits: the script's own calls,
snapshots, or the Trainer's checkpoints.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from typing import TYPE_CHECKING, Any

from keepstep.common.user_code import note_trainer_caller
from keepstep.integrations.trainers.entry import (
    describe_transformers,
    find_script_run,
    has_script_restored,
    remove_patches,
    step_aside_in_thread,
)
from keepstep.integrations.trainers.resizing import has_shrunk
from keepstep.integrations.transformers.fallback import (
    UPGRADE,
    TrainerFallback,
    accept_own_output,
)
from keepstep.patches.trainers import ENTRY, OUTPUT_DIR, TRAINER_SHRINKING
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.stages.caller import find_caller
from keepstep.run.step_down import leave_trainer, step_down
from keepstep.state.arrays import isinstance_by_name

if TYPE_CHECKING:
    from types import ModuleType

    from transformers import Trainer, TrainingArguments

_OWN_TRAIN = ProtectionReport(
    ProtectionLevel.NONE,
    "A subclass of Trainer trains without calling Trainer.train",
    "Call super().train(), or name its checkpoints in restart.resume",
)
_training: list[Trainer] = []  # the trainer that is inside ``train``


@cache
def hook_trainer(module: ModuleType) -> None:
    """Hook the module ``transformers.trainer``."""
    ENTRY.check(module=module)
    ENTRY.wrap(module.Trainer, train=_train)
    ENTRY.wrap(module.CallbackHandler, on_train_begin=_notice_other_training)
    OUTPUT_DIR.wrap(module.TrainingArguments, __post_init__=accept_own_output)
    TRAINER_SHRINKING.wrap(module.TrainingArguments, __post_init__=_keep_token_average)


def _keep_token_average(finish: Callable[[Any], None], args: TrainingArguments) -> None:
    """Wrap ``__post_init__``, in which some versions turn this setting off for a single rank."""
    averages = getattr(args, "average_tokens_across_devices", False)
    finish(args)
    if averages and has_shrunk():
        args.average_tokens_across_devices = True


def _train(
    train: Callable[..., Any],
    trainer: Trainer,
    resume_from_checkpoint: str | bool | None = None,
    *args: Any,
    **options: Any,
) -> Any:
    """Stand in for ``Trainer.train``: prepare the protection, call the original, and clean up."""
    has_script_callback = any(
        isinstance_by_name(callback, "keepstep.transformers.KeepStep")
        for callback in trainer.callback_handler.callbacks
    )
    # Outside the main thread, we report that the training is unprotected and leave it alone.
    if not has_script_callback and step_aside_in_thread():
        return train(trainer, resume_from_checkpoint, *args, **options)
    fallback = None
    with ExitStack() as call:
        # A ``train`` inside another one is part of the outer one's step, and gets no protection of
        # its own.
        if _is_new_training():
            # If an installed package calls ``train``, its frames help to tell its trainings apart.
            note_trainer_caller("transformers")
            _training.append(trainer)
            call.callback(_training.clear)
            fallback = TrainerFallback(trainer, find_caller(describe_transformers(trainer)))
            resume_from_checkpoint = _protect(trainer, resume_from_checkpoint, fallback, call)
        result = train(trainer, resume_from_checkpoint, *args, **options)
    if fallback:
        fallback.checkpoints.finish()
    if not _training:  # this was the outermost call
        # The script may now work for any time without steps, and that must not look like a hang.
        leave_trainer()
        # If the script has not called keepstep.start, leave its trainer as we found it.
        if find_script_run() is None:
            remove_patches(trainer)
    return result


def _is_new_training() -> bool:
    """Whether we are in a job, and inside no other ``train``, whose step this would be part of."""
    return bool(os.environ.get("KEEPSTEP_SHM")) and not _training


def _protect(
    trainer: Trainer, checkpoint: str | bool | None, fallback: TrainerFallback, call: ExitStack
) -> str | bool | None:
    """Prepare snapshots and their fallback. Return the checkpoint that the Trainer should load.

    ``checkpoint`` is the script's ``resume_from_checkpoint``. ``call`` undoes our hooks when
    ``train`` returns.
    """
    call.enter_context(ENTRY.wrap(trainer.callback_handler, call_event=fallback.follow_event))
    try:
        from keepstep.integrations.transformers.callback import prepare_snapshots
    except Exception as error:  # other versions of the libraries may fail in any way
        reason = f"KeepStep cannot load its callback for the Trainer ({error!r})"
        fallback.obstacle = ProtectionReport(ProtectionLevel.NONE, reason, UPGRADE)
        return fallback.choose_checkpoint(checkpoint)
    return prepare_snapshots(trainer, checkpoint, fallback, call)


def _notice_other_training(notify: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Wrap ``on_train_begin``: step down if a training begins that has bypassed ``_train``."""
    control = notify(*args, **options)
    if (
        _is_new_training()
        and threading.current_thread() is threading.main_thread()
        and not has_script_restored()
    ):
        step_down(_OWN_TRAIN)
    return control
