"""Lightning comes under two import names.

Each has its own classes, and they may differ in version.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lightning.pytorch import Callback, Trainer

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
# These callbacks run the training loop for a search, and then undo it.
FINDERS = ("LearningRateFinder", "BatchSizeFinder")


def callback_bases() -> tuple[type, ...]:
    """Return the class ``Callback`` of each imported package.

    If there is none yet, import those that work.
    """
    bases = []
    errors = []
    imported = [name for name in PACKAGES if sys.modules.get(name)]
    for name in imported or PACKAGES:
        try:
            bases.append(import_module(name).Callback)
        except Exception as error:  # the script may use the other one
            errors.append(error)
    if not bases:
        raise errors[0]
    return tuple(bases)


def describe_mismatch(trainer: Trainer, mismatch: Exception) -> str:
    """Return the text of a PatchMismatch with the trainer's own package and version.

    The patch knows only the name "lightning".
    """
    package = sys.modules.get("pytorch_lightning")
    if package is None or not isinstance(trainer, package.Trainer):
        return str(mismatch)
    return re.sub(
        r"^lightning .*?(?= has no )", f"pytorch_lightning {package.__version__}", str(mismatch)
    )


def callback_class(callback: Callback, name: str) -> Any:
    """Return Lightning's class of this name if the callback is an instance of it, else None."""
    for package in PACKAGES:
        # The empty tuple matches nothing, for a package or a class that is missing.
        cls = getattr(sys.modules.get(f"{package}.callbacks"), name, ())
        if isinstance(callback, cls):
            return cls
    return None
