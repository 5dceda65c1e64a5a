"""The interface through which a rank follows any kind of loader."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sized

from keepstep.dataloading.batch_tracker import BatchTracker


class LoaderPosition(ABC):
    """How far training has come in one loader. Batches that wait in a prefetcher do not count."""

    tracker: BatchTracker

    @abstractmethod
    def is_between_epochs(self) -> bool:
        """Return whether training has used none or all of the current epoch's batches."""

    @abstractmethod
    def has_common_epoch_ends(self, world_size: int) -> bool:
        """Return whether epochs end at the same step on all ranks."""

    def is_endless(self) -> bool:
        """Return whether the script reads the loader in a loop that does not end with an epoch."""
        return False

    def began_with_empty_pass(self) -> bool:
        """Return whether the first pass was empty, because it resumed at the end of an epoch."""
        return False


def has_length(loader: Sized) -> bool:
    """Return whether ``len`` works. The loader of a stream has the method, but may raise."""
    try:
        len(loader)
    except (TypeError, NotImplementedError):
        return False
    return True
