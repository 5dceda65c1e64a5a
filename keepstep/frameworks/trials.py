"""Prepares a rank for a trial: seeds the libraries that its script has imported, and can turn their mixed precision off."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Trial:
    """A short run of a job. See ``trial`` in the job spec."""

    last_step: int
    seed: int
    fp32: bool


def _torch_fp32(torch: Any) -> None:
    enter = torch.autocast.__enter__

    def enter_disabled(autocast: Any) -> Any:
        autocast._enabled = False  # not in __init__, because decorators exist already
        return enter(autocast)

    torch.autocast.__enter__ = enter_disabled


def _keras_fp32(keras: Any) -> None:
    policies = keras.mixed_precision
    parse = policies.Policy._parse_name
    policies.Policy._parse_name = lambda policy, name: parse(policy, "float32" if name.endswith("float16") else name)
    policies.set_global_policy(policies.global_policy().name)  # the script may have set it already


# Both tables are by module name.
SEED: dict[str, Callable[[Any, int], object]] = {
    "random": lambda random, seed: random.seed(seed),
    "numpy": lambda numpy, seed: numpy.random.seed(seed),
    "torch": lambda torch, seed: torch.manual_seed(seed),
    "keras": lambda keras, seed: keras.utils.set_random_seed(seed),
    "tf_keras": lambda keras, seed: keras.utils.set_random_seed(seed),
}
FORCE_FP32: dict[str, Callable[[Any], None]] = {"torch": _torch_fp32, "keras": _keras_fp32, "tf_keras": _keras_fp32}


def prepare_trial(trial: Trial, may_seed: bool) -> None:
    """Apply ``trial`` for the rest of this process."""
    for name, seed in SEED.items():
        if may_seed and name in sys.modules:
            seed(sys.modules[name], trial.seed)
    for name, force_fp32 in FORCE_FP32.items():
        if trial.fp32 and name in sys.modules:
            force_fp32(sys.modules[name])
