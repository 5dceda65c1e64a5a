"""The versions of the libraries whose internals KeepStep uses, and the warning for all others. The extras have the same ranges."""

from __future__ import annotations

import sys
from collections.abc import Iterator

TESTED = {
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
_CALLBACKS = {"lightning": "keepstep.lightning", "transformers": "keepstep.transformers", "accelerate": "keepstep.transformers"}
UNTESTED = (
    "This job uses {module} {version}, but KeepStep is tested only with {tested}.x and relies on its internals. A restart may fail or "
    "differ from an undisturbed run. Install {module}=={tested}.*, or check your script with `keepstep study resume`"
)


def untested_libraries() -> Iterator[str]:
    """Yield a warning for each library that the script has imported in another version. It imports none itself."""
    for module in (*TESTED, *_ALIASES):
        library = _ALIASES.get(module, module)
        if _CALLBACKS.get(library, module) not in sys.modules:
            continue
        if library == "deepspeed" and not getattr(sys.modules.get("deepspeed.comm"), "is_initialized", bool)():  # others import it unasked
            continue
        tested = TESTED[library]
        version = getattr(sys.modules.get(module), "__version__", None)
        if version is not None and not f"{version}.".startswith(f"{tested}."):
            yield UNTESTED.format(module=module, version=version, tested=tested)
