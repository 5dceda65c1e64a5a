"""What a trainer's snapshots and its fallback share.

It imports no framework, so it loads with any version.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from keepstep.patches.patch import LibraryPatch
from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.protocol.rank_config import read_environment
from keepstep.state.tree import StateError


def is_in_job() -> bool:
    return read_environment().shm is not None


def remove_patches(trainer: Any) -> None:
    """Undo the trainer's ``TrainerPatches``. With them, it cannot be pickled or copied."""
    patches = vars(trainer).pop("keepstep_patches", None)
    if patches:
        patches.close()


class Unsupported(StateError):
    """KeepStep cannot snapshot this training. ``report`` says why."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(f"{reason}. {remedy}")
        self.report = ProtectionReport(ProtectionLevel.NONE, reason, remedy)


class TrainerPatches(ExitStack):
    """The wrappers of one training.

    If the script has called ``keepstep.start``, they stay to announce later evaluations.
    """

    def __init__(self, trainer: Any) -> None:
        super().__init__()
        remove_patches(trainer)
        trainer.keepstep_patches = self

    def wrap(self, patch: LibraryPatch, owner: Any, /, **wrappers: Callable[..., Any]) -> None:
        self.enter_context(patch.wrap(owner, **wrappers))
