"""A rank's place in the group, its shared memory and the state to resume from.

The agent passes them as environment variables. There are three cases: under KeepStep (KEEPSTEP_SHM
is set), under another launcher that sets torchrun's variables, and without a launcher.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, is_dataclass
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.protocol.report import ProtectionLevel


class BadEnvironment(Exception):
    """An invalid environment variable. The message has its name, its value and what is expected."""


@dataclass(frozen=True)
class RankPosition:
    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    generation: int


@dataclass(frozen=True)
class RestoreConfig:
    """The state to resume from.

    ``staged`` is a folder in shared memory with a checkpoint, or None to use the snapshots there.
    """

    step: int
    source: str
    staged: str | None
    world_size: int | None = None  # if another number of ranks took the snapshots
    # For the state of ``start_from``: where the files that it names may be.
    source_folders: list[str] | None = None
    is_retry: bool = False  # the job retries another one


@dataclass(frozen=True)
class TrialConfig:
    """A short run of a job. See ``trial`` in the job spec."""

    last_step: int
    seed: int
    fp32: bool
    pauses: tuple[int, ...] = ()  # by generation


@dataclass(frozen=True)
class RankConfig:
    """The settings that a rank reads from its environment.

    ``shm`` is None outside a job. ``snapshot_every`` None means "auto". ``every_steps``
    None: no periodic checkpoints.
    """

    position: RankPosition
    framework: str | None
    strategy: str | None
    devices: int | None
    shm: Path | None
    every_steps: int | None
    snapshot_every: int | None
    restore: RestoreConfig | None
    store_secret: str = field(default="", repr=False)
    trial: TrialConfig | None = None
    full_world_size: int = 0  # of a job that has shrunk, when it has all its nodes
    # The numbers of nodes that the job may have, largest first. None: it does not ask to shrink.
    node_counts: list[int] | None = None
    master: tuple[str, int] | None = None  # host and port of the store, from torchrun's variables
    role: str | None = None  # a key of ROLES
    # The job asks for no checkpoints, so it may train without memory for a snapshot.
    unprotected: bool = False
    min_protection: ProtectionLevel = ProtectionLevel.NONE  # the rank refuses to train with less
    verifies: bool = True  # the rank records sketches, and compares a repeated step
    failure_gap_s: float | None = None  # the mean time between the job's recent failures

    @property
    def launched(self) -> bool:
        """Whether a launcher started this process, so that other ranks may exist."""
        return self.shm is not None or self.position.world_size > 1

    def variables(self) -> dict[str, str]:
        """Return this config, except ``master``, as variables for ``read_environment``."""
        env = {
            f"KEEPSTEP_{name.upper()}": str(value) for name, value in asdict(self.position).items()
        }
        # ``_VARIABLES`` describes the variable of each other field. ``for_none`` is its text for
        # None. Without such a text, the variable is left out.
        for name, variable in _VARIABLES.items():
            value = getattr(self, name)
            if value is None:
                text = variable.for_none
            elif is_dataclass(value):
                text = json.dumps(vars(value))
            else:
                text = str(value)
            if text is not None:
                env[variable.name] = text
        return env


def read_environment(env: Mapping[str, str] = os.environ) -> RankConfig:
    """Return the rank's settings from ``env``. Raises BadEnvironment naming the variable."""
    is_under_keepstep = bool(env.get(_VARIABLES["shm"].name))
    prefix = "KEEPSTEP_" if is_under_keepstep else ""  # otherwise, read torchrun's variables
    position = RankPosition(
        rank=_read_number(env, f"{prefix}RANK", 0),
        world_size=_read_number(env, f"{prefix}WORLD_SIZE", 1),
        local_rank=_read_number(env, f"{prefix}LOCAL_RANK", 0),
        local_world_size=_read_number(env, f"{prefix}LOCAL_WORLD_SIZE", 1),
        generation=_read_number(env, "KEEPSTEP_GENERATION", 0),
    )
    if position.rank >= max(1, position.world_size):
        raise BadEnvironment(
            f"{prefix}RANK is {position.rank}, but must be below {prefix}WORLD_SIZE, "
            f"which is {position.world_size}"
        )
    master = None
    if is_under_keepstep and "MASTER_ADDR" in env:
        master = (env["MASTER_ADDR"], _read_number(env, "MASTER_PORT", 0))
    return RankConfig(
        position,
        master=master,
        **{name: variable.read(env) for name, variable in _VARIABLES.items()},
    )


def background_bytes(env: Mapping[str, str] = os.environ) -> int | None:
    """Return the size in bytes from which a state is copied in the background; None: never.

    The user may set it in megabytes, in BACKGROUND_VARIABLE. Raises BadEnvironment.
    """
    megabytes = _EnvironmentVariable(
        BACKGROUND_VARIABLE, _parse_whole_number, f'{_WHOLE_NUMBER}, or "never"', for_none="never"
    ).read(env)
    # ``read`` returns None both for "never" and for a missing variable, so tell them apart here.
    if env.get(BACKGROUND_VARIABLE) == "never":
        return None
    return (BACKGROUND_MB if megabytes is None else megabytes) * 10**6


def _read_number(env: Mapping[str, str], name: str, default: int) -> int:
    value: int = _EnvironmentVariable(
        name, _parse_whole_number, _WHOLE_NUMBER, default=default
    ).read(env)
    return value


def _parse_whole_number(text: str) -> int:
    if not text.isdecimal():
        raise ValueError(text)
    return int(text)


def _parse_restore(text: str) -> RestoreConfig:
    value = json.loads(text)
    optional = {name: value.get(name) for name in ("staged", "world_size", "source_folders")}
    return RestoreConfig(
        int(value["step"]), str(value["source"]), **optional, is_retry=bool(value.get("is_retry"))
    )


class _EnvironmentVariable(NamedTuple):
    name: str
    parse: Callable[[str], Any] = str
    expected: str = "as KeepStep sets it"
    for_none: str | None = None  # the text that stands for None; None: the variable is left out
    default: Any = None  # if the variable is missing or empty

    def read(self, env: Mapping[str, str]) -> Any:
        text = env.get(self.name)
        if not text or text == self.for_none:
            return self.default
        try:
            return self.parse(text)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise BadEnvironment(f"{self.name} is {text!r}, but must be {self.expected}") from error


BACKGROUND_VARIABLE = "KEEPSTEP_BACKGROUND_MB"
BACKGROUND_MB = 32
RECORDS_VARIABLE = "KEEPSTEP_RECORDS_DIR"  # see ``keepstep.common.records``
ARRAY_VARIABLE = "KEEPSTEP_ARRAY_INDEX"
IN_PLACE_VARIABLE = "KEEPSTEP_IN_PLACE"  # set under `keepstep launch`
# torchrun's variables for this rank as JSON, for a launch tool inside the job's command.
TORCHRUN_VARIABLE = "KEEPSTEP_TORCHRUN"
LAUNCH_VARIABLE = "KEEPSTEP_LAUNCH"  # tells the runs of such tools apart
_WHOLE_NUMBER = "a whole number, 0 or more"
_VARIABLES = {  # by field of RankConfig
    "framework": _EnvironmentVariable("KEEPSTEP_FRAMEWORK"),
    "strategy": _EnvironmentVariable("KEEPSTEP_STRATEGY", for_none=""),
    "devices": _EnvironmentVariable(
        "KEEPSTEP_DEVICES", lambda text: _parse_whole_number(text) or None, _WHOLE_NUMBER
    ),
    "shm": _EnvironmentVariable("KEEPSTEP_SHM", Path),
    "every_steps": _EnvironmentVariable(
        "KEEPSTEP_EVERY_STEPS",
        lambda text: _parse_whole_number(text) or None,
        _WHOLE_NUMBER,
        for_none="",
    ),
    "snapshot_every": _EnvironmentVariable(
        "KEEPSTEP_SNAPSHOT_EVERY", _parse_whole_number, _WHOLE_NUMBER, for_none="auto"
    ),
    "restore": _EnvironmentVariable(
        "KEEPSTEP_RESTORE",
        _parse_restore,
        'null or an object with "step", "source" and "staged"',
        for_none="null",
    ),
    "store_secret": _EnvironmentVariable("KEEPSTEP_STORE_SECRET", default=""),
    "trial": _EnvironmentVariable("KEEPSTEP_TRIAL", lambda text: TrialConfig(**json.loads(text))),
    "full_world_size": _EnvironmentVariable(
        "KEEPSTEP_FULL_WORLD_SIZE", _parse_whole_number, _WHOLE_NUMBER, default=0
    ),
    "node_counts": _EnvironmentVariable("KEEPSTEP_NODE_COUNTS", json.loads),
    "failure_gap_s": _EnvironmentVariable("KEEPSTEP_FAILURE_GAP_S", float),
    "role": _EnvironmentVariable("KEEPSTEP_ROLE"),
    "min_protection": _EnvironmentVariable(
        "KEEPSTEP_MIN_PROTECTION", ProtectionLevel, default=ProtectionLevel.NONE
    ),
    "unprotected": _EnvironmentVariable(
        "KEEPSTEP_UNPROTECTED", lambda text: text == "True", default=False
    ),
    "verifies": _EnvironmentVariable(
        "KEEPSTEP_VERIFIES", lambda text: text == "True", default=True
    ),
}
