"""Passes ``id`` and ``resume`` to ``wandb.init``.

With WANDB_RUN_ID, all runs of a script would become one.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from keepstep.common.tracker_flush import FLUSHERS
from keepstep.integrations.trackers.identity import is_restart, next_run_key
from keepstep.patches.trackers import WANDB_CONFIG, WANDB_RUN

if TYPE_CHECKING:
    from types import ModuleType

# W&B's settings for the seconds between writes to its file, and between uploads. Both are 15 by
# default, and a killed rank loses that much.
WRITE_INTERVAL = "x_transaction_log_flush_interval"
UPLOAD_INTERVAL = "x_file_stream_transmit_interval"
INTERVALS = {WRITE_INTERVAL: 1, UPLOAD_INTERVAL: 5}
_resumed_configs: WeakSet[Any] = WeakSet()  # the configs of resumed runs


def hook_wandb(wandb: ModuleType) -> None:
    """Wrap ``wandb.init``, and shorten W&B's flush intervals unless the user has set them.

    A killed rank loses the values that W&B has not flushed yet.
    """
    WANDB_RUN.wrap(wandb, init=_continue_run)
    if not WANDB_RUN.is_on:  # the patch has failed, or the user has turned it off
        return
    for name, seconds in INTERVALS.items():
        # These settings begin with "x_", which the user's environment variable may leave out.
        suffix = name.removeprefix("x").upper()
        if not any(variable.endswith(suffix) for variable in os.environ):
            os.environ[f"WANDB_{name.upper()}"] = str(seconds)


def _continue_run(init: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Wrap ``wandb.init``, so that a restart continues the same run."""
    has_positional_id = len(args) > 3  # the id is the fourth parameter
    added = {} if has_positional_id else _resume_options(options)
    run = init(*args, **options | added)
    if added and is_restart():
        # A resumed run has its old config, and W&B would refuse a value that differs.
        WANDB_CONFIG.attempt(_unlock_config, run.config)
    if not run.disabled:
        # Register how to get W&B's last values out before KeepStep ends this rank.
        interval_name = WRITE_INTERVAL if run.offline else UPLOAD_INTERVAL
        FLUSHERS["W&B"] = partial(_wait_for_flush, getattr(run.settings, interval_name, None))
        if is_restart():
            print(
                "keepstep: If a rank was killed, W&B may lack its last values. "
                "See `keepstep job metrics`",
                flush=True,
            )
    return run


def _wait_for_flush(interval_s: float | None) -> None:
    """Wait until W&B has flushed by itself.

    It flushes on request only in ``finish``, which would announce the end of the run.
    """
    if interval_s:
        time.sleep(interval_s + 1)
    else:
        print(
            "keepstep: This W&B does not flush at intervals, so it may lack the last values. "
            "Install wandb>=0.32",
            flush=True,
        )


def _resume_options(options: dict[str, Any]) -> dict[str, str]:
    """Return the options that continue the run, except where the user has chosen.

    The id is a key that is the same after a restart. With ``resume="allow"``, W&B continues the run
    of that id if it exists, and otherwise creates it.
    """
    settings = options.get("settings")

    def user_choice(name: str) -> Any:
        setting = (
            settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        )
        return options.get(name) or setting or os.environ.get(f"WANDB_{name.upper()}")

    if user_choice("resume") not in (None, "", "allow"):
        return {}
    # With any of these, something else decides which run this is.
    if any(map(user_choice, ("resume_from", "fork_from", "sweep_id", "launch"))):
        return {}
    # Take a key even if the script passes its own id, because keys are numbered in order. The
    # script may pass an id only after a restart, and its later runs must still get the same keys.
    key = next_run_key("wandb", *map(options.get, ("project", "group", "job_type", "name")))
    if key is None:
        return {}
    if options.get("id") or user_choice("run_id"):
        return {"resume": "allow"} if is_restart() else {}
    return {"id": key, "resume": "allow"}


def _unlock_config(config: Any) -> None:
    """Let the script change the values in the config of a resumed run.

    It has its earlier config, so a new value such as the node's name would raise an error.
    """
    kind: type = type(config)
    _hook_configs(kind)
    _resumed_configs.add(config)


@cache
def _hook_configs(kind: type) -> None:
    WANDB_CONFIG.check(Config=kind)
    WANDB_CONFIG.wrap(kind, update=_update_config)
    WANDB_CONFIG.decorate(kind, __setitem__=_assign_by_update, __setattr__=_assign_by_update)


def _update_config(
    update: Callable[..., Any], config: Any, d: Any, allow_val_change: bool | None = None
) -> Any:
    """Wrap ``Config.update``, with W&B's names. A resumed config allows changes by default."""
    if config in _resumed_configs:
        allow_val_change = allow_val_change is not False
    return update(config, d, allow_val_change)


def _assign_by_update(original: Callable[..., None]) -> Callable[..., None]:
    """Decorate a setter of W&B's ``Config``, so that a resumed run may change its old values.

    W&B's setters refuse a value that differs. Our wrapper of ``Config.update`` allows it.
    """

    def assign(config: Any, key: str, value: Any) -> None:
        if config in _resumed_configs:
            config.update({key: value})
        else:
            original(config, key, value)

    return assign
