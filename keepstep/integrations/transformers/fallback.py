"""Resumes a Hugging Face Trainer from its own checkpoints, where KeepStep cannot take snapshots.

A training leaves its name in each checkpoint that it writes. So a restart takes none that came with
the code, or from another training. This module must work with any version of transformers, and
without our callback.

That name is an empty file, the *mark*. A checkpoint is *torn* if a kill has interrupted its write,
and otherwise *whole*. ``args.should_save`` is true on the ranks that write checkpoints.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zipfile import is_zipfile

import torch
import torch.distributed as dist

from keepstep.common import file_formats
from keepstep.integrations.trackers.identity import is_restart
from keepstep.integrations.trainers.fallback import StepDownHandler, note_own_resume
from keepstep.integrations.trainers.support import Unsupported
from keepstep.patches.transformers import OWN_CHECKPOINTS
from keepstep.protocol.node_files import write_atomically
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.state.stage_hyperparameters import HyperparameterHashes
from keepstep.state.stage_keys import stable_words

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

_STATE_FILE = "trainer_state.json"  # the first rank writes it last
_MARK = ".keepstep-"  # followed by the name of a training
_CHECKPOINT = re.compile(r"checkpoint-(\d+)")
_LAST_PRIORITY = 1000  # among the ways in which torch.load finds a device
UPGRADE = "Use transformers 4.51 or newer with torch 2.6 or newer, and the newest KeepStep"


class TrainerCheckpointFallback:
    """The fallback for one call of ``Trainer.train``. ``call`` is closed when that returns."""

    def __init__(
        self, trainer: Trainer, call: ExitStack, hyperparameters: HyperparameterHashes
    ) -> None:
        # Why there are no snapshots, and the remedy. This default holds if the Trainer's loop never
        # reads our batches. It becomes None once snapshots begin, or once we have reported it.
        self.obstacle: tuple[str, str] | None = (
            (
                f"{type(trainer).__name__} has its own training loop, "
                "or does not read its batches from one DataLoader"
            ),
            (
                "Keep the loop of transformers' Trainer, and return a DataLoader from "
                "get_train_dataloader"
            ),
        )
        self._trainer = trainer
        self._until_train_returns = call
        self._folder = Path(trainer.args.output_dir)
        self._is_search = getattr(trainer, "hp_search_backend", None) is not None
        # To "step down" is to give up snapshots. The handler's ``key`` names this training across
        # restarts.
        self.step_down = StepDownHandler(hyperparameters)
        self._mark = _MARK + _digest(self.step_down.key)
        self._earlier_folders = _EarlierFolders(self._mark, self._folder)

    def choose_checkpoint(self, wanted: str | bool | None) -> str | bool | None:
        """Return the value for ``resume_from_checkpoint``, in place of the script's ``wanted``.

        After a restart, that is this training's newest whole checkpoint. All ranks must call it.
        """
        if not is_restart() or self._is_search:
            return wanted
        args = self._trainer.args
        checkpoints = _list_checkpoints(self._folder)
        marked = [path for path in checkpoints if (path / self._mark).exists()]
        newest = self._find_newest()
        if newest:
            # Record the output folder for the next restart. ``take_over`` does that too, but only
            # at a step, and a training that had finished makes none.
            if args.should_save:
                self._earlier_folders.record()
            _accept_numbered_cpus()
            note_own_resume()
            print(f"keepstep: The Trainer resumes from its own checkpoint {newest}", flush=True)
            return str(newest)

        # This training has no whole checkpoint, so all marked ones are torn. If the script has
        # picked one of them, or asks for the newest with True, take the newest unmarked one
        # instead.
        wants_torn_checkpoint = marked and (
            wanted is True or (wanted and Path(wanted).resolve() in map(Path.resolve, marked))
        )
        if not wants_torn_checkpoint:
            return wanted
        unmarked = [path for path in checkpoints if path not in marked]
        return str(unmarked[-1]) if unmarked else None

    def refuse_if_abandoned(self) -> None:
        """Raise Unsupported if this training has given up snapshots before the restart.

        All ranks must call it.
        """
        if not is_restart():
            return
        # A training that gives up snapshots leaves a record in a file. Ranks on other nodes may not
        # see that file, so ask all ranks.
        records = _gather(self.step_down.recall(), self._trainer.args.world_size)
        earlier = next(filter(None, records), None)
        if not earlier:
            return
        has_checkpoint = self._find_newest() is not None
        # The training gives up snapshots again, unless it has left a snapshot and has no checkpoint
        # of its own. Then that snapshot is all that it can resume from.
        if self.step_down.repeat(earlier, has_checkpoint):
            raise Unsupported(earlier.reason, earlier.remedy)

    def _find_newest(self) -> Path | None:
        """Return this training's newest checkpoint that is whole on all ranks."""
        args = self._trainer.args
        # An earlier start may have had another ``output_dir``, such as one with the time in its
        # name.
        folders = (*map(Path, self._earlier_folders.paths), self._folder)
        marked = [
            path
            for folder in folders
            for path in _list_checkpoints(folder)
            if (path / self._mark).exists()
        ]
        whole_here = {
            path.name: path
            for path in marked
            if is_complete_checkpoint(path, args.process_index, args.world_size)
        }
        whole_everywhere = set(whole_here).intersection(*_gather(list(whole_here), args.world_size))
        if not whole_everywhere:
            return None
        newest = max(whole_everywhere, key=lambda name: int(name.removeprefix("checkpoint-")))
        return whole_here[newest]

    def take_over(self) -> None:
        """Switch to the Trainer's own checkpoints, and report why there are no snapshots.

        ``obstacle`` holds that reason, and is None if there is nothing to do. From now on, each new
        checkpoint gets this training's mark.
        """
        if self.obstacle is None:
            return
        report = self._build_report(*self.obstacle)
        # Report it only once, although each step calls this.
        self.obstacle = None
        self.step_down.announce(report)
        # A hyperparameter search never resumes from checkpoints, so it needs no marks.
        if self._trainer.args.should_save and not self._is_search:
            self._earlier_folders.record()
            self._until_train_returns.enter_context(
                OWN_CHECKPOINTS.wrap(self._trainer, save_model=self._save_model)
            )
            self._until_train_returns.enter_context(
                OWN_CHECKPOINTS.wrap(self._trainer.callback_handler, on_save=self._end_save)
            )

    def _build_report(self, reason: str, remedy: str) -> ProtectionReport:
        """Return the protection that is left without snapshots."""
        # After a restart, a hyperparameter search would try other values, so it cannot resume.
        if self._is_search:
            return ProtectionReport(
                ProtectionLevel.NONE, reason, "Use one job for each trial, as in a sweep"
            )
        missing = _missing_setting(self._trainer.args, self._trainer.state.max_steps)
        if missing:
            remedy = f"{missing}. For snapshots: {remedy}"
            return ProtectionReport(
                ProtectionLevel.NONE,
                f"{reason}, and the Trainer saves no checkpoint to resume from",
                remedy,
            )
        return ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, reason, remedy)

    def _current_checkpoint(self) -> Path:
        return self._folder / f"checkpoint-{self._trainer.state.global_step}"

    def _save_model(
        self, save: Callable[..., Any], output_dir: str | None = None, *args: Any, **options: Any
    ) -> Any:
        """Wrap ``save_model``: mark a new checkpoint as this training's before it is written.

        ``on_save`` would be too late, because the Trainer deletes the older ones before that.
        """
        folder = self._current_checkpoint()
        if output_dir is not None and Path(output_dir) == folder:
            folder.mkdir(parents=True, exist_ok=True)
            # Another training may have written this folder before, and must no longer resume from
            # it.
            for other_mark in set(folder.glob(f"{_MARK}*")) - {folder / self._mark}:
                other_mark.unlink(missing_ok=True)
            # If it overwrites a checkpoint, leave the mark to ``_end_save``. Otherwise a mix of
            # old and new files would look whole.
            if not (folder / _STATE_FILE).exists():
                (folder / self._mark).touch()
        return save(output_dir, *args, **options)

    def _end_save(self, notify: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Wrap ``on_save``: mark the finished checkpoint as this training's."""
        with suppress(FileNotFoundError):  # a subclass may save elsewhere
            (self._current_checkpoint() / self._mark).touch()
        return notify(*args, **options)


class _EarlierFolders:
    """Remembers the ``output_dir`` of each start of a training.

    It finds those that differ from the present one only by a time or an id in their name.
    """

    def __init__(self, mark: str, folder: Path) -> None:
        self.paths: list[str] = []
        self._folder = os.path.abspath(folder)
        self._this_start = [
            os.environ.get(f"KEEPSTEP_{name}") for name in ("ATTEMPT", "GENERATION")
        ]
        # Name the record file after the path with its times and ids masked (``stable_words``), so
        # that each start finds the same file. Treat the path as one word, because a date and a time
        # may be two folders.
        path_as_word = self._folder.replace("/", "_").replace("=", "_")
        name = _digest((mark, stable_words([path_as_word])))
        self._file = Path(
            os.environ.get("KEEPSTEP_CHECKPOINT_DIR", ""), f".output-dirs-{name}.json"
        )
        with suppress(OSError, ValueError):
            writer, paths = json.loads(self._file.read_text())
            # If this very start has written the record, the job runs the same command twice. The
            # second run must not resume from the folders of the first.
            if writer != self._this_start:
                self.paths = [path for path in paths if path != self._folder]

    def record(self) -> None:
        """Store the present ``output_dir`` with the earlier ones, for the next restart."""
        # Several ranks may write the record at once, so each has its own temporary file.
        draft = self._file.with_suffix(f".{os.environ.get('KEEPSTEP_RANK', 0)}")
        try:
            text = json.dumps([self._this_start, [*self.paths, self._folder]])
            write_atomically(self._file, text.encode(), draft=draft)
        except OSError as error:
            print(
                "keepstep: A restart needs the same output_dir, "
                f"because KeepStep cannot write {self._file}: {error}",
                flush=True,
            )


def _missing_setting(args: TrainingArguments, max_steps: int) -> str:
    """Return the change that would make the Trainer save checkpoints from which it can resume.

    Empty if it does.
    """
    if getattr(args, "save_only_model", False):
        return "Set save_only_model=False"
    if args.save_strategy == "no":
        return 'Set save_strategy="steps"'
    if args.save_strategy == "steps" and not 0 < args.save_steps < max_steps:
        return f"Set save_steps to less than the {max_steps} steps of the training"
    return ""


def _digest(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()


def _list_checkpoints(folder: Path) -> list[Path]:
    """Return the checkpoints in an ``output_dir``, oldest first."""
    by_step = {
        int(match[1]): path
        for path in folder.glob("checkpoint-*")
        if (match := _CHECKPOINT.fullmatch(path.name))
    }
    return [by_step[step] for step in sorted(by_step)]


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


def is_complete_checkpoint(folder: Path, rank: int, ranks: int) -> bool:
    """Whether the first rank and this one have finished a checkpoint, and no file is cut off."""
    # Each rank writes its random state after its other files, so that file shows it has finished.
    random_state = folder / (f"rng_state_{rank}.pth" if ranks > 1 else "rng_state.pth")
    archives = [
        random_state,
        *folder.glob("optimizer.pt"),
        *folder.glob("scheduler.pt"),
        *folder.glob("pytorch_model*.bin"),
    ]
    try:
        # The first rank writes the state file. ``torch.save`` writes zip archives, whose index is
        # at their end, so ``is_zipfile`` fails for one that is cut off.
        json.loads((folder / _STATE_FILE).read_text())
        return all(map(is_zipfile, archives)) and all(
            map(_has_all_tensors, folder.glob("*.safetensors"))
        )
    except (OSError, ValueError):
        return False


def _has_all_tensors(path: Path) -> bool:
    with path.open("rb") as file:
        return file_formats.is_complete_file(file, path.name) is not False


def accept_own_output(
    initialize: Callable[..., None], args: TrainingArguments, /, *more: Any, **options: Any
) -> None:
    """Wrap ``TrainingArguments.__post_init__``, so that a restart may reuse its ``output_dir``.

    Many scripts refuse a folder that has files but no checkpoint. If this job has found the folder
    empty and has left no checkpoint there, set ``overwrite_output_dir``.
    """
    initialize(args, *more, **options)
    job_folder = os.environ.get("KEEPSTEP_CHECKPOINT_DIR")
    # Nothing to do outside a job, if the option is set, or if this version lacks it.
    if not job_folder or getattr(args, "overwrite_output_dir", True):
        return
    folder = Path(args.output_dir).resolve()
    # We note in the job's folder that ``output_dir`` was empty. If the job's folder is inside
    # ``output_dir``, that note would itself make the script refuse it.
    if Path(job_folder).resolve().is_relative_to(folder):
        return
    was_empty_record = Path(job_folder, f".was-empty-{_digest(str(args.output_dir))}")
    if not any(folder.glob("*")):
        was_empty_record.touch()
    elif is_restart() and was_empty_record.exists() and not _list_checkpoints(folder):
        args.overwrite_output_dir = True
        print(
            f"keepstep: Only this job has written to {args.output_dir}, "
            "so the restart sets overwrite_output_dir",
            flush=True,
        )
