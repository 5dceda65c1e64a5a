"""Keeps the folder that a library chooses for event files.

TensorBoard shows one folder as one run.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import socket
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from keepstep.common.tracker_flush import FLUSHERS
from keepstep.integrations.trackers.identity import next_run_key
from keepstep.patches.trackers import LOGGER_VERSION, TRAINER_FOLDER, WRITER_FOLDER

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch.loggers import TensorBoardLogger
    from transformers import TrainingArguments
    from transformers.integrations import TensorBoardCallback

FLUSH_SECONDS = 1  # a killed rank loses what it has not written, and the default is two minutes
_writers: WeakSet[Any] = WeakSet()


def hook_writer(module: ModuleType) -> None:
    """Make the SummaryWriter of PyTorch or tensorboardX keep its folder across restarts."""
    WRITER_FOLDER.wrap(module.SummaryWriter, __init__=_create_writer)


def _create_writer(create: Callable[..., None], /, *args: Any, **options: Any) -> None:
    """Wrap ``SummaryWriter.__init__``: keep its default folder across restarts; flush often."""
    call = inspect.signature(create).bind(*args, **options)
    arguments = call.arguments
    folder = arguments.get("log_dir") or arguments.get("logdir")
    comment = arguments.get("comment") or ""
    # The key names this writer across restarts. It is None outside a job.
    if not folder and (key := next_run_key("writer", comment)):
        arguments["log_dir"] = os.path.join("runs", key + comment)
    # A killed rank loses what it has not written, so flush often, unless the folder is a URL.
    if "://" not in str(folder):
        arguments.setdefault("flush_secs", FLUSH_SECONDS)
    create(*call.args, **call.kwargs)
    # Register the writer, so that it is also flushed before KeepStep kills a paused rank.
    _writers.add(args[0])  # the writer's ``self``
    FLUSHERS["TensorBoard"] = _flush


def _flush() -> None:
    time.sleep(0.5)  # tensorboardX does not wait for the events in its queue
    for writer in list(_writers):
        writer.flush()


def hook_transformers(module: ModuleType) -> None:
    TRAINER_FOLDER.wrap(module.TensorBoardCallback, on_train_begin=_choose_folder)


def _choose_folder(
    begin: Callable[..., Any],
    callback: TensorBoardCallback,
    args: TrainingArguments,
    *others: Any,
    **options: Any,
) -> Any:
    """Wrap the callback's ``on_train_begin``: use the same default folder after each restart."""
    runs_folder = os.path.join(args.output_dir, "runs")
    if hasattr(callback, "logging_dir"):
        owner = callback
        is_default = callback.logging_dir is None
    else:  # transformers 4 has already named a folder after the time and the node
        owner = args
        is_default = os.path.dirname(args.logging_dir) == runs_folder and args.logging_dir.endswith(
            f"_{socket.gethostname()}"
        )
    # The key names this trainer across restarts. It is None outside a job.
    if is_default and (key := next_run_key("trainer", args.output_dir)):
        owner.logging_dir = os.path.join(runs_folder, key)
    return begin(callback, args, *others, **options)


def hook_lightning(module: ModuleType) -> None:
    """Make the TensorBoardLogger of Lightning or Fabric keep its version across restarts."""
    LOGGER_VERSION.wrap(module.TensorBoardLogger, _get_next_version=_choose_version)


def _choose_version(choose: Callable[[TensorBoardLogger], int], logger: TensorBoardLogger) -> int:
    """Wrap the logger's choice of a version: after a restart, return the same number.

    Rank 0 stores the number in a hidden file beside the folders of the versions.
    """
    from fsspec.core import url_to_fs  # it comes with Lightning

    is_first_rank = os.environ.get("KEEPSTEP_RANK") == "0"
    # The key names this logger across restarts. It is None outside a job.
    key = next_run_key("lightning", logger.root_dir) if is_first_rank else None
    if not key:
        return choose(logger)
    files, path = url_to_fs(os.path.join(logger.root_dir, f".{key}"))
    with contextlib.suppress(OSError, ValueError):
        return int(files.cat_file(path))
    version = choose(logger)
    with contextlib.suppress(OSError):  # the logger reports a folder that it cannot write
        files.makedirs(logger.root_dir, exist_ok=True)
        files.pipe_file(path, str(version).encode())
    return version
