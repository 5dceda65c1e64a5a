"""Limit the total size of a rank's logs over all generations.

We remove whole logs, the oldest first, but never the last two before the new generation. A line in
their place says that they were removed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from workers.logs.parts import PART_BYTES
from workers.logs.timestamps import SUFFIX
from workers.storage.folders import LocalFolder

RANK_BYTES = 8 * PART_BYTES  # four generations with both parts full
CHECK_BYTES = 1 << 20  # of new output between two checks
GONE = (
    f"[keepstep: this log was removed, because the logs of a rank may take {RANK_BYTES >> 20} MiB "
    "in total]\n"
).encode()


class RetentionSchedule:
    """Decides when to run ``remove_old_logs``.

    That looks at every generation. At each launch, it would make each recovery slower than the one
    before.
    """

    def __init__(self) -> None:
        self._ranks: Sequence[int] = ()
        self._output = 0

    def take_turn(self, ranks: Sequence[int], output: int) -> bool:
        """Return whether to check now.

        ``output``: the bytes that this node's ranks have printed in all.
        """
        if ranks == self._ranks and output - self._output < CHECK_BYTES:
            return False
        self._ranks = ranks
        self._output = output
        return True


def remove_old_logs(home: Path, ranks: Sequence[int], generation: int) -> None:
    """Make room in the job's folder ``home`` for the logs of ``generation``. Raises OSError."""
    earlier = [
        found
        for found in _list_generations(LocalFolder(home).child("logs"))
        if found[0] < generation
    ]
    earlier.sort(key=lambda found: found[0], reverse=True)
    for rank in ranks:
        remaining = RANK_BYTES - 2 * PART_BYTES
        log = f"rank-{rank}.log"
        others = [log + end for end in (SUFFIX, f".1{SUFFIX}", ".1")]
        for _, folder in earlier:
            size = sum(folder.size(name) or 0 for name in (log, *others))
            remaining -= size
            if remaining < 0 and size > len(GONE):
                with folder.open(f"{log}.new", "wb") as new:
                    new.write(GONE)
                for other in others:
                    folder.remove(other)
                # A new inode tells readers that the old log is gone.
                folder.rename(f"{log}.new", log)


def _list_generations(logs: LocalFolder) -> Iterator[tuple[int, LocalFolder]]:
    for attempt in map(logs.child, logs.folders()):
        for name in attempt.folders():
            if re.fullmatch(r"g\d+", name):
                yield int(name[1:]), attempt.child(name)
