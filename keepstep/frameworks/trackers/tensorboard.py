"""Keeps the folder that a library chooses for event files. TensorBoard shows one folder as one run."""

from __future__ import annotations

import contextlib
import inspect
import os
import time
from functools import wraps
from typing import Any
from weakref import WeakSet

from keepstep.frameworks.trackers.flushing import FLUSHERS
from keepstep.frameworks.trackers.identity import next_key

FLUSH_SECONDS = 1  # a killed rank loses what it has not written, and the default is two minutes
_writers: WeakSet[Any] = WeakSet()


def hook_writer(module: Any) -> None:
    """For the SummaryWriter of PyTorch and of tensorboardX."""
    create = module.SummaryWriter.__init__

    @wraps(create)
    def continued(*args: Any, **options: Any) -> None:
        call = inspect.signature(create).bind(*args, **options)
        given = call.arguments
        folder, comment = given.get("log_dir") or given.get("logdir"), given.get("comment") or ""
        if not folder and (key := next_key("writer", comment)):
            given["log_dir"] = os.path.join("runs", key + comment)
        if "://" not in str(folder):
            given.setdefault("flush_secs", FLUSH_SECONDS)
        create(*call.args, **call.kwargs)
        _writers.add(args[0])
        FLUSHERS["TensorBoard"] = _flush

    module.SummaryWriter.__init__ = continued


def _flush() -> None:
    time.sleep(0.5)  # tensorboardX does not wait for the events in its queue
    for writer in list(_writers):
        writer.flush()


def hook_transformers(module: Any) -> None:
    begin = module.TensorBoardCallback.on_train_begin

    @wraps(begin)
    def continued(callback: Any, args: Any, *others: Any, **options: Any) -> Any:
        if getattr(callback, "logging_dir", "") is None and (key := next_key("trainer", args.output_dir)):
            callback.logging_dir = os.path.join(args.output_dir, "runs", key)
        return begin(callback, args, *others, **options)

    module.TensorBoardCallback.on_train_begin = continued


def hook_lightning(module: Any) -> None:
    """Keep the number of the version, in a file beside the versions. Lightning's logger inherits from this one of Fabric."""
    choose = module.TensorBoardLogger.version.fget

    def version(logger: Any) -> Any:
        is_open = getattr(logger, "_version", 0) is None and os.environ.get("KEEPSTEP_RANK") == "0"
        if is_open and (key := next_key("lightning", logger.root_dir)):
            files, path = module.get_filesystem(logger.root_dir), os.path.join(logger.root_dir, f".{key}")
            try:
                logger._version = int(files.cat_file(path))
            except (OSError, ValueError):
                with contextlib.suppress(OSError):  # the logger reports a folder that it cannot write
                    files.makedirs(logger.root_dir, exist_ok=True)
                    files.pipe_file(path, str(choose(logger)).encode())
        return choose(logger)

    module.TensorBoardLogger.version = property(version)
