"""Tells the trials of a hyperparameter search apart. They have the same command and start at the
same line of the script, but their trainers get different values.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import blake2b


@dataclass(frozen=True)
class HyperparameterHashes:
    """Tells the trials of a search apart by their hyperparameters.

    ``hashes`` has "name:hash" for each group of values, separated by spaces.

    ``is_automatic``: neither the script nor the job has asked for snapshots.
    """

    hashes: str = ""
    is_automatic: bool = False

    def must_match(self, world_size: int) -> bool:
        """Return whether a state with other values is refused.

        Several ranks only warn, because a value may differ on just one.
        """
        return self.is_automatic and world_size == 1

    def add(self, **readers: Callable[[], object]) -> HyperparameterHashes:
        """Return a copy with further groups: one for each reader, under its keyword.

        A group that is empty or cannot be read is left out.
        """
        groups = self.hashes.split()
        for name, read in readers.items():
            # The script's objects may fail in any way, as lazy parameters do.
            with suppress(Exception):
                values = read()
                if values:
                    digest = blake2b(ascii(values).encode(), digest_size=4).hexdigest()
                    groups.append(f"{name}:{digest}")
        return replace(self, hashes=" ".join(groups))


def find_differences(hashes: str, others: str) -> list[str]:
    """Return the names of the groups that both have, with different values."""
    first, second = (
        {group.partition(":")[0]: group for group in text.split()} for text in (hashes, others)
    )
    return [name for name, group in first.items() if second.get(name, group) != group]
