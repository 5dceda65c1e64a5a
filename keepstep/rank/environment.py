"""Reads the environment variables that tell a rank its place in the group, its shared memory and the state to resume from.

There are three cases: under KeepStep (KEEPSTEP_SHM is set), under another launcher that sets torchrun's variables, and without a launcher.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from keepstep.frameworks.trials import Trial
from keepstep.snapshot.neighbor import InboxAddress
from keepstep.snapshot.writer import RankPosition


class BadEnvironment(Exception):
    """An invalid environment variable. The message has its name, its value and what is expected."""


@dataclass(frozen=True)
class RestoreFrom:
    """The state to resume from. ``staged`` is a folder in shared memory with a checkpoint, or None to use the snapshots there."""

    step: int
    source: str
    staged: str | None
    world_size: int | None = None  # if another number of ranks took the snapshots


@dataclass(frozen=True)
class Environment:
    """``shm`` is None if no snapshots are taken. ``snapshot_every`` None means "auto". ``every_steps`` None: no periodic checkpoints."""

    place: RankPosition
    framework: str | None
    strategy: str | None
    devices: int | None
    shm: Path | None
    every_steps: int | None
    snapshot_every: int | None
    restore: RestoreFrom | None
    store_secret: str = field(default="", repr=False)
    trial: Trial | None = None
    neighbor: InboxAddress | None = None  # keeps a copy of this rank's own state
    full_world_size: int = 0  # of a job that has shrunk, when it has all its nodes
    master: tuple[str, int] | None = None  # host and port of the store
    role: str | None = None  # a key of ROLES

    @property
    def launched(self) -> bool:
        """Whether a launcher started this process, so that other ranks may exist."""
        return self.shm is not None or self.place.world_size > 1


def read_environment(env: Mapping[str, str] = os.environ) -> Environment:
    """Read ``env``. Raises BadEnvironment naming the variable."""
    shm = env.get("KEEPSTEP_SHM")
    prefix = "KEEPSTEP_" if shm else ""
    place = RankPosition(
        rank=_number(env, f"{prefix}RANK", 0),
        world_size=_number(env, f"{prefix}WORLD_SIZE", 1),
        local_rank=_number(env, f"{prefix}LOCAL_RANK", 0),
        local_world_size=_number(env, f"{prefix}LOCAL_WORLD_SIZE", 1),
        generation=_number(env, "KEEPSTEP_GENERATION", 0),
    )
    if place.rank >= max(1, place.world_size):
        raise BadEnvironment(f"{prefix}RANK is {place.rank}, but must be below {prefix}WORLD_SIZE, which is {place.world_size}")
    every = env.get("KEEPSTEP_SNAPSHOT_EVERY", "auto")
    return Environment(
        place=place,
        framework=env.get("KEEPSTEP_FRAMEWORK") or None,
        strategy=env.get("KEEPSTEP_STRATEGY") or None,
        devices=_number(env, "KEEPSTEP_DEVICES", 0) or None,
        shm=Path(shm) if shm else None,
        every_steps=_number(env, "KEEPSTEP_EVERY_STEPS", 0) or None,
        snapshot_every=None if every == "auto" else _number(env, "KEEPSTEP_SNAPSHOT_EVERY", 1),
        restore=_restore(env.get("KEEPSTEP_RESTORE")),
        store_secret=env.get("KEEPSTEP_STORE_SECRET", ""),
        trial=Trial(**json.loads(env["KEEPSTEP_TRIAL"])) if env.get("KEEPSTEP_TRIAL") else None,
        neighbor=InboxAddress(**json.loads(env["KEEPSTEP_NEIGHBOR"])) if env.get("KEEPSTEP_NEIGHBOR") else None,
        full_world_size=_number(env, "KEEPSTEP_FULL_WORLD_SIZE", 0),
        role=env.get("KEEPSTEP_ROLE"),
        master=(env["MASTER_ADDR"], _number(env, "MASTER_PORT", 0)) if shm and "MASTER_ADDR" in env else None,
    )


def _number(env: Mapping[str, str], name: str, default: int) -> int:
    text = env.get(name) or str(default)
    if not text.isdecimal():
        raise BadEnvironment(f"{name} is {text!r}, but must be a whole number, 0 or more")
    return int(text)


def _restore(text: str | None) -> RestoreFrom | None:
    try:
        value = json.loads(text or "null")
        return (
            None if value is None else RestoreFrom(int(value["step"]), str(value["source"]), value.get("staged"), value.get("world_size"))
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise BadEnvironment(f'KEEPSTEP_RESTORE is {text!r}, but must be null or an object with "step", "source" and "staged"') from error
