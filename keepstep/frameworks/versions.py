"""The versions of each library that resume exactly, and the warning for all others."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

SUPPORTED = {  # the oldest and the newest minor version
    "torch": ("2.6", "2.16"),
    "torchdata": ("0.11", "0.11"),
    "lightning": ("2.5", "2.6"),
    "transformers": ("4.51", "5.27"),
    "accelerate": ("1.2", "1.16"),
    "deepspeed": ("0.16", "0.20"),
    "tensorflow": ("2.18", "2.22"),
    "tf_keras": ("2.18", "2.21"),
    "keras": ("3.5", "3.16"),
    "jax": ("0.5", "0.12"),
}
TESTED = {  # all tests run with these, so a runtime prefers them
    "torch": "2.13",
    "torchdata": "0.11",
    "lightning": "2.6",
    "transformers": "5.27",
    "accelerate": "1.16",
    "deepspeed": "0.20",
    "tensorflow": "2.21",
    "tf_keras": "2.21",
    "keras": "3.15",
    "jax": "0.10",
}
_ALIASES = {"pytorch_lightning": "lightning"}
# Scripts use these for other things too. Only our callbacks touch their internals.
_CALLBACKS = {
    "lightning": "keepstep.integrations.lightning.callback",
    "transformers": "keepstep.integrations.transformers.callback",
    "accelerate": "keepstep.integrations.transformers.callback",
}
UNTESTED = (
    "This job uses {module} {version}, but KeepStep is tested only with {oldest} to "
    "{newest}. A restart may fail or differ from an undisturbed run. "
    "Install one of those versions, or check your script with `keepstep study resume`"
)


def find_untested_libraries() -> Iterator[str]:
    """Yield a warning for each library that the script uses in a version outside of SUPPORTED.

    It imports none itself.
    """
    for module in (*SUPPORTED, *_ALIASES):
        library = _ALIASES.get(module, module)
        # A trainer's version matters only if our callback for it is loaded. Any other library
        # matters once it is imported.
        if _CALLBACKS.get(library, module) not in sys.modules:
            continue
        # Other libraries import DeepSpeed unasked, so it counts only once it is initialized.
        if library == "deepspeed" and not _is_deepspeed_initialized():
            continue
        version = getattr(sys.modules.get(module), "__version__", None)
        if version is None:
            continue
        oldest, newest = SUPPORTED[library]
        if not _parse_minor(oldest) <= _parse_minor(str(version)) <= _parse_minor(newest):
            yield UNTESTED.format(module=module, version=version, oldest=oldest, newest=newest)


def _is_deepspeed_initialized() -> bool:
    is_initialized = getattr(sys.modules.get("deepspeed.comm"), "is_initialized", None)
    return bool(is_initialized and is_initialized())


def _parse_minor(version: str) -> list[int]:
    """Return [major, minor] of a version such as "2.13.0+cpu"."""
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
