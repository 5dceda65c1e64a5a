"""Passes ``id`` and ``resume`` to ``wandb.init``.

With WANDB_RUN_ID, all runs of a script would become one.
"""

from __future__ import annotations

import os
import time
from functools import cache, partial
from typing import Any
from weakref import WeakSet

from keepstep.common.tracker_flush import FLUSHERS
from keepstep.integrations.trackers.identity import is_restart, next_run_key
from keepstep.patches.trackers import WANDB_CONFIG, WANDB_RUN

# Seconds between W&B's writes to its file, and between its uploads. Both are 15 by default, and a
# killed rank loses that much.
WRITES = "x_transaction_log_flush_interval"
UPLOADS = "x_file_stream_transmit_interval"
INTERVALS = {WRITES: 1, UPLOADS: 5}
_unlocked: WeakSet[Any] = WeakSet()  # the configs of resumed runs


def hook_wandb(wandb: Any) -> None:
    WANDB_RUN.wrap(wandb, init=_continue_run)
    for name, seconds in INTERVALS.items() if WANDB_RUN.is_on else ():
        if not any(variable.endswith(name[1:].upper()) for variable in os.environ):
            os.environ[f"WANDB_{name.upper()}"] = str(seconds)


def _continue_run(init: Any, /, *args: Any, **options: Any) -> Any:
    added = {} if len(args) > 3 else _resume_options(options)  # the fourth is the id
    run = init(*args, **options | added)
    if added and is_restart():
        WANDB_CONFIG.attempt(_unlock_config, run.config)
    if not run.disabled:
        FLUSHERS["W&B"] = partial(
            _wait_for_flush, getattr(run.settings, WRITES if run.offline else UPLOADS, None)
        )
        if is_restart():
            print(
                "keepstep: If a rank was killed, W&B may lack its last values. "
                "See `keepstep metrics`",
                flush=True,
            )
    return run


def _wait_for_flush(interval_s: float | None) -> None:
    """W&B flushes on request only in ``finish``, which would announce the end of the run."""
    if interval_s:
        time.sleep(interval_s + 1)
    else:
        print(
            "keepstep: This W&B does not flush at intervals, so it may lack the last values. "
            "Install wandb>=0.32",
            flush=True,
        )


def _resume_options(options: dict[str, Any]) -> dict[str, str]:
    """Return the options that continue the run, except where the user has chosen."""
    settings = options.get("settings")

    def chosen(name: str) -> Any:
        setting = (
            settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        )
        return options.get(name) or setting or os.environ.get(f"WANDB_{name.upper()}")

    if chosen("resume") not in (None, "", "allow") or any(
        map(chosen, ("resume_from", "fork_from", "sweep_id", "launch"))
    ):
        return {}
    # A script may pass the id that it has saved, but only after a restart. Its later runs must keep
    # their keys.
    key = next_run_key("wandb", *map(options.get, ("project", "group", "job_type", "name")))
    if key is None:
        return {}
    if options.get("id") or chosen("run_id"):
        return {"resume": "allow"} if is_restart() else {}
    return {"id": key, "resume": "allow"}


def _unlock_config(config: Any) -> None:
    """A resumed run has its earlier config, so a value such as the node's name would raise an
    error.
    """
    kind: type = type(config)
    _hook_configs(kind)
    _unlocked.add(config)


@cache
def _hook_configs(kind: type) -> None:
    WANDB_CONFIG.check(Config=kind)
    WANDB_CONFIG.wrap(kind, update=_update_config)
    WANDB_CONFIG.decorate(kind, __setitem__=_assign_by_update, __setattr__=_assign_by_update)


def _update_config(update: Any, config: Any, d: Any, allow_val_change: bool | None = None) -> Any:
    return update(
        config, d, allow_val_change is not False if config in _unlocked else allow_val_change
    )


def _assign_by_update(original: Any) -> Any:
    def assign(config: Any, key: str, value: Any) -> None:
        if config in _unlocked:
            config.update({key: value})
        else:
            original(config, key, value)

    return assign
