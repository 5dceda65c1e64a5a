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
REMOVED_NOTE = (
    f"[keepstep: this log was removed, because the logs of a rank may take {RANK_BYTES >> 20} MiB "
    "in total]\n"
).encode()


class RetentionSchedule:
    """Decides when to run ``remove_old_logs``.

    That function looks at every earlier generation. If it ran at each launch, each recovery would
    be slower than the one before.
    """

    def __init__(self) -> None:
        self._ranks: Sequence[int] = ()
        self._printed_bytes = 0

    def take_turn(self, ranks: Sequence[int], printed_bytes: int) -> bool:
        """Return whether to run ``remove_old_logs`` now. If so, remember this check.

        A check is due if the node's ``ranks`` have changed since the last one, or have printed
        CHECK_BYTES since. ``printed_bytes``: all that this node's ranks have printed so far.
        """
        if ranks == self._ranks and printed_bytes - self._printed_bytes < CHECK_BYTES:
            return False
        self._ranks = ranks
        self._printed_bytes = printed_bytes
        return True


def remove_old_logs(home: Path, ranks: Sequence[int], generation: int) -> None:
    """Make room in the job's folder ``home`` for the logs of ``generation``. Raises OSError."""
    generations = _list_generations(LocalFolder(home).child("logs"))
    earlier = [(number, folder) for number, folder in generations if number < generation]
    earlier.sort(key=lambda pair: pair[0], reverse=True)  # the newest first
    for rank in ranks:
        # A log has at most two parts, and the new generation may fill both. The rest of the budget
        # is large enough for the two newest earlier logs, so those always stay.
        remaining_bytes = RANK_BYTES - 2 * PART_BYTES
        log = f"rank-{rank}.log"
        # Beside a log lie its times, and its older part ".1" with that part's times.
        companion_files = [log + suffix for suffix in (SUFFIX, f".1{SUFFIX}", ".1")]
        for _, folder in earlier:
            size = sum(folder.size(name) or 0 for name in (log, *companion_files))
            remaining_bytes -= size
            # A log that is no larger than our note has already been removed, or would free nothing.
            if remaining_bytes < 0 and size > len(REMOVED_NOTE):
                with folder.open(f"{log}.new", "wb") as new:
                    new.write(REMOVED_NOTE)
                for companion in companion_files:
                    folder.remove(companion)
                # A new inode tells readers that the old log is gone.
                folder.rename(f"{log}.new", log)


def _list_generations(logs: LocalFolder) -> Iterator[tuple[int, LocalFolder]]:
    """Yield the number and the folder of each generation's logs, over all attempts."""
    for attempt in map(logs.child, logs.folders()):
        for name in attempt.folders():
            if re.fullmatch(r"g\d+", name):
                yield int(name[1:]), attempt.child(name)
