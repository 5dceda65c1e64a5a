"""Prepares a rank for a trial: seeds the libraries that its script has imported, and can turn their
mixed precision off.

To compare precisions, a study has two runs: one as the script is, and an "fp32 run" without mixed
precision, which serves as the reference.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from keepstep.patches.pytorch import FP32_STUDY
from keepstep.patches.tensorflow import DROPOUT_MASKS, FULL_PRECISION
from keepstep.protocol.rank_config import TrialConfig

UNCHANGED = (
    "KeepStep found no autocast or Keras policy to turn off in the first step, "
    "so both runs use the same precision. "
    "If your script picks data types itself, pick float32 when `run.force_fp32` is true"
)
STILL_HALF = (
    "In the fp32 run, {name} still uses {dtype}, so the comparison would prove nothing. "
    "Call `run = keepstep.start()` before you build it, "
    "and pick float32 when `run.force_fp32` is true"
)
switches: set[str] = set()  # what has had a chance to turn off mixed precision in this process


def _force_torch_fp32(torch: ModuleType) -> None:
    """Turn autocast off again whenever the script enters it."""

    def enter_disabled(enter: Any, autocast: Any) -> Any:
        entered = enter(autocast)
        if torch.is_autocast_enabled(autocast.device):
            # Note that the script does use mixed precision, for ``find_fp32_problem``.
            switches.add("autocast")
            torch.set_autocast_enabled(autocast.device, False)
        return entered

    # Raise if this version of PyTorch lacks the method that we wrap.
    FP32_STUDY.check(torch=torch)
    # Wrap __enter__ and not __init__, because the script's decorators exist already.
    FP32_STUDY.wrap(torch.autocast, __enter__=enter_disabled)


def _force_keras_fp32(keras: ModuleType) -> None:
    """Make each float16 or bfloat16 policy of Keras a float32 one."""
    policies = keras.mixed_precision

    def create_as_fp32(create: Any, policy: Any, name: Any = None) -> None:
        if isinstance(name, str) and name.endswith("float16"):
            # Note that the script does use mixed precision, for ``find_fp32_problem``.
            switches.add("policy")
            name = "float32"
        create(policy, name)

    FULL_PRECISION.wrap(policies.Policy, __init__=create_as_fp32)
    policies.set_global_policy(policies.global_policy().name)  # the script may have set it already


def _force_fp32_dropout(tf: ModuleType) -> None:
    """Give both runs the same dropout masks.

    TensorFlow's random numbers depend on their data type.
    """

    def same_masks(dropout: Any, x: Any, rate: Any, *args: Any, **options: Any) -> Any:
        if getattr(x, "dtype", None) not in (tf.float16, tf.bfloat16):
            return dropout(x, rate, *args, **options)
        rate = tf.cast(rate, tf.float32) if tf.is_tensor(rate) else rate
        return tf.cast(dropout(tf.cast(x, tf.float32), rate, *args, **options), x.dtype)

    for nn in {tf.nn, tf.compat.v2.nn}:  # tf_keras uses the second
        DROPOUT_MASKS.wrap(nn, dropout=same_masks)
        DROPOUT_MASKS.wrap(
            nn.experimental, stateless_dropout=same_masks, general_dropout=same_masks
        )


# Both tables are by module name.
SEED: dict[str, Callable[[Any, int], object]] = {
    "random": lambda random, seed: random.seed(seed),
    "numpy": lambda numpy, seed: numpy.random.seed(seed),
    "torch": lambda torch, seed: torch.manual_seed(seed),
    "keras": lambda keras, seed: keras.utils.set_random_seed(seed),
    "tf_keras": lambda keras, seed: keras.utils.set_random_seed(seed),
}
FORCE_FP32: dict[str, Callable[[Any], None]] = {
    "torch": _force_torch_fp32,
    "keras": _force_keras_fp32,
    "tf_keras": _force_keras_fp32,
}


def seed_libraries(seed: int) -> None:
    """Seed the global random generators of the libraries that are imported."""
    for name, set_seed in SEED.items():
        if name in sys.modules:
            set_seed(sys.modules[name], seed)


def prepare_comparison(trial: TrialConfig, may_seed: bool) -> None:
    """Make this process comparable with one that uses another precision."""
    # ``may_seed`` is False once the script may have set its own seeds, which we must not override.
    if may_seed:
        seed_libraries(trial.seed)
    for name, force_fp32 in FORCE_FP32.items():
        if trial.fp32 and name in sys.modules:
            force_fp32(sys.modules[name])
    # Do this in both runs, because TensorFlow's dropout masks depend on the data type.
    if "tensorflow" in sys.modules:
        _force_fp32_dropout(sys.modules["tensorflow"])


def find_fp32_problem(parts: Mapping[str, Any]) -> str | None:
    """Return which part of an fp32 trial still uses 16 bits, or None. Call it after a step."""
    for name, part in parts.items():
        half_dtypes = [dtype for dtype in _list_data_types(part) if dtype.endswith("float16")]
        if half_dtypes:
            return STILL_HALF.format(name=name, dtype=half_dtypes[0])
    return None


def _list_data_types(part: Any) -> list[str]:
    if "torch" in sys.modules and isinstance(part, sys.modules["torch"].nn.Module):
        return [str(parameter.dtype) for parameter in part.parameters()]
    if hasattr(type(part), "_flatten_layers"):  # Keras
        return [str(layer.compute_dtype) for layer in part._flatten_layers()]
    return []
