"""Resumes a Hugging Face Trainer from its own checkpoints, where KeepStep cannot take snapshots.

This module must work with any version of transformers, and without our callback.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zipfile import is_zipfile

import torch
import torch.distributed as dist

from keepstep.common.file_formats import is_complete_file
from keepstep.common.records import has_record, leave_record
from keepstep.integrations.trackers import is_restart
from keepstep.integrations.trainers.entry import has_script_restored, is_in_job
from keepstep.integrations.trainers.fallback import CheckpointFallback
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.stages.caller import StageCaller, hash_value
from keepstep.run.step_down import step_down

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

_LAST_PRIORITY = 1000  # among the ways in which torch.load finds a device
# Any of these shows that steps have begun. A subclass's own loop may leave some out.
_EVENTS_OF_STEPS = ("on_step_begin", "on_step_end", "on_epoch_end")
UPGRADE = "Use transformers 4.51 or newer with torch 2.6 or newer, and the newest KeepStep"


class TrainerFallback:
    """The fallback for one call of ``Trainer.train``.

    ``obstacle`` says why there are no snapshots. It is None once they begin, or once we have
    reported it.
    """

    def __init__(self, trainer: Trainer, caller: StageCaller) -> None:
        # This holds unless the Trainer's loop reads our batches.
        self.obstacle: ProtectionReport | None = ProtectionReport(
            ProtectionLevel.NONE,
            f"{type(trainer).__name__} has its own training loop, "
            "or does not read its batches from one DataLoader",
            "Keep the loop of transformers' Trainer, and return a DataLoader from "
            "get_train_dataloader",
        )
        self.caller = caller
        self.checkpoints = CheckpointFallback(caller, is_writer=trainer.args.process_index == 0)
        self._trainer = trainer

    def choose_checkpoint(self, wanted: str | bool | None) -> str | bool | None:
        """Return the value for ``resume_from_checkpoint``, in place of the script's ``wanted``.

        All ranks must call it.
        """
        if not is_restart():
            return wanted
        ranks = self._trainer.args.world_size
        recorded = [checkpoint.path for checkpoint in self.checkpoints.list_checkpoints()]
        for path in _gather(recorded, ranks)[0]:
            if all(_gather(_is_readable(Path(path)), ranks)):
                _accept_numbered_cpus()
                print(
                    f"keepstep: The Trainer resumes from its own checkpoint {path}",
                    file=sys.stderr,
                    flush=True,
                )
                return str(path)
        # A script that looks for its newest checkpoint may find the first one, cut off by the kill.
        if isinstance(wanted, str) and Path(wanted).parent == Path(self._trainer.args.output_dir):
            return wanted if all(_gather(_is_readable(Path(wanted)), ranks)) else None
        return wanted

    def follow_event(
        self, notify: Callable[..., Any], event: str, /, *args: Any, **options: Any
    ) -> Any:
        """Wrap the callbacks' ``call_event``: take over if a step begins without snapshots.

        Only then can we tell what a subclass or a callback does. It may call ``run.restore``.
        """
        trainer = self._trainer
        if event == "on_save":
            folder = f"checkpoint-{trainer.state.global_step}"
            self.checkpoints.add(Path(trainer.args.output_dir, folder))
        control = notify(event, *args, **options)
        if self.obstacle and event in _EVENTS_OF_STEPS:
            obstacle = self.obstacle
            self.obstacle = None
            if not has_script_restored():
                step_down(self.take_over(obstacle), self.caller)
        return control

    def take_over(self, obstacle: ProtectionReport) -> ProtectionReport:
        """Record the Trainer's checkpoints from now on, and return the protection that is left."""
        trainer = self._trainer
        # After a restart, a hyperparameter search would try other values.
        if getattr(trainer, "hp_search_backend", None) is not None:
            remedy = "Use one job for each trial, as in a sweep"
            return ProtectionReport(ProtectionLevel.NONE, obstacle.reason, remedy)
        missing = _find_missing_setting(trainer.args, trainer.state.max_steps)
        return self.checkpoints.take_over(obstacle, missing)


def _find_missing_setting(args: TrainingArguments, max_steps: int) -> str:
    if getattr(args, "save_only_model", False):
        return "Set save_only_model=False"
    if args.save_strategy == "no":
        return 'Set save_strategy="steps"'
    if args.save_strategy == "steps" and not 0 < args.save_steps < max_steps:
        return f"Set save_steps to less than the {max_steps} steps of the training"
    return ""


def _is_readable(folder: Path) -> bool:
    """Whether this node sees a checkpoint, and a crash has cut off none of its files."""
    try:
        json.loads((folder / "trainer_state.json").read_text())
        for path in folder.glob("*.safetensors"):
            with path.open("rb") as file:
                if is_complete_file(file, path.name) is False:
                    return False
    except (OSError, ValueError):
        return False
    archives = [*folder.glob("rng_state*.pth"), *folder.glob("optimizer.pt")]
    return all(map(is_zipfile, archives))


def _gather(value: Any, ranks: int) -> list[Any]:
    """Return the values of all ranks."""
    if ranks == 1 or not dist.is_initialized():
        return [value]
    values = [value] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@cache
def _accept_numbered_cpus() -> None:
    """Teach ``torch.load`` the device "cpu:0".

    With several ranks on CPUs, older Trainers load their optimizer to it.
    """
    torch.serialization.register_package(
        _LAST_PRIORITY,
        tagger=lambda _: None,
        deserializer=lambda data, device: data if device.startswith("cpu:") else None,
    )


def accept_own_output(
    initialize: Callable[..., None], args: TrainingArguments, /, *more: Any, **options: Any
) -> None:
    """Wrap ``TrainingArguments.__post_init__``, so that a restart may reuse its ``output_dir``.

    Many scripts refuse a folder that has files but no checkpoint. If this job has found the folder
    empty and has left no checkpoint there, set ``overwrite_output_dir``.
    """
    initialize(args, *more, **options)
    # Later versions lack the option.
    if not is_in_job() or getattr(args, "overwrite_output_dir", True):
        return
    config = read_environment()
    folder = Path(args.output_dir)
    was_empty = f"empty-{hash_value(str(folder))}"
    if not any(folder.glob("*")):
        leave_record(config, was_empty)
    elif is_restart() and has_record(config, was_empty) and not any(folder.glob("checkpoint-*")):
        args.overwrite_output_dir = True
        print(
            f"keepstep: Only this job has written to {folder}, "
            "so the restart sets overwrite_output_dir",
            file=sys.stderr,
            flush=True,
        )
