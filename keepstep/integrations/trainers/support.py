"""What a trainer's snapshots and its fallback share.

It imports no framework, so it loads with any version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from keepstep.patches.patch import LibraryPatch
from keepstep.protocol.rank_config import read_environment
from keepstep.rank.stages.caller import find_caller
from keepstep.state.tree import StateError

_training_counts: Counter[str] = Counter()  # by their place in the script


def next_training_key(hyperparameters: str) -> str:
    """Return a name for this job's training that is about to begin.

    The name is the same after a restart, even if the script then skips other trainings. It ends
    with a count, which tells apart trainings that agree in everything else.
    """
    # The key has hashes of the command, the calling line (``place``), and the values of the loops
    # around it. ``place`` is empty if the user has named the training in KEEPSTEP_STAGE. That name
    # then identifies it, whatever the hyperparameters are.
    key = find_caller().key
    name = f"{key.job}/{key.command}/{key.place}/{key.loops}/{hyperparameters if key.place else ''}"
    _training_counts[name] += 1
    return f"{name}/{_training_counts[name]}"


def is_in_job() -> bool:
    return read_environment().shm is not None


def remove_patches(trainer: Any) -> None:
    """Undo the trainer's ``TrainerPatches``. With them, it cannot be pickled or copied."""
    patches = vars(trainer).pop("keepstep_patches", None)
    if patches:
        patches.close()


class Unsupported(StateError):
    """KeepStep cannot snapshot this training.

    A callback catches this and PatchMismatch, and calls ``step_down``.
    """

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(f"{reason}. {remedy}")
        self.reason = reason
        self.remedy = remedy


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
