"""Passes ``id`` and ``resume`` to ``wandb.init``. With WANDB_RUN_ID, all runs of a script would become one."""

from __future__ import annotations

import os
from functools import partial, wraps
from typing import Any

from keepstep.frameworks.internals import require
from keepstep.frameworks.trackers.identity import is_restart, next_key


def hook(wandb: Any) -> None:
    init = wandb.init

    @wraps(init)
    def continued(*args: Any, **options: Any) -> Any:
        added = {} if len(args) > 3 else _added(options)  # the fourth is the id
        run = init(*args, **options | added)
        if added:
            require("wandb", Config=wandb.Config)
        if added and is_restart():
            vars(run.config)["_sanitize"] = partial(_allow_change, run.config)
        return run

    wandb.init = continued


def _added(options: dict[str, Any]) -> dict[str, str]:
    """Return the options that continue the run, except where the user has chosen."""
    settings = options.get("settings")

    def chosen(name: str) -> Any:
        setting = settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        return options.get(name) or setting or os.environ.get(f"WANDB_{name.upper()}")

    if chosen("resume") not in (None, "", "allow") or any(map(chosen, ("resume_from", "fork_from", "sweep_id", "launch"))):
        return {}
    # A script may pass the id that it has saved, but only after a restart. Its later runs must keep their keys.
    key = next_key("wandb", *map(options.get, ("project", "group", "job_type", "name")))
    if key is None:
        return {}
    if options.get("id") or chosen("run_id"):
        return {"resume": "allow"} if is_restart() else {}
    return {"id": key, "resume": "allow"}


def _allow_change(config: Any, key: str, val: Any, allow_val_change: bool | None = None) -> Any:
    """A resumed run has its earlier config, so a value such as the node's name would raise an error."""
    return type(config)._sanitize(config, key, val, allow_val_change is not False)
