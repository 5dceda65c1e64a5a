"""Limit the total size of a rank's logs over all generations.

We remove whole logs, the oldest first, but never the last two before the new generation. A line in their place says that they were removed.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from workers.logs.parts import PART_BYTES
from workers.logs.times import SUFFIX

RANK_BYTES = 8 * PART_BYTES  # four generations with both parts full
GONE = f"[keepstep: this log was removed, because the logs of a rank may take {RANK_BYTES >> 20} MiB in total]\n".encode()


def remove_old(home: Path, ranks: Sequence[int], generation: int) -> None:
    """Make room in the job's folder ``home`` for the logs of ``generation``. Raises OSError."""
    folders = [f for f in home.glob("logs/a*/g*") if f.name[1:].isdecimal() and int(f.name[1:]) < generation]
    folders.sort(key=lambda folder: int(folder.name[1:]), reverse=True)
    for rank in ranks:
        remaining = RANK_BYTES - 2 * PART_BYTES
        for log in (folder / f"rank-{rank}.log" for folder in folders):
            others = [Path(f"{log}{end}") for end in (SUFFIX, f".1{SUFFIX}", ".1")]
            size = sum(part.stat().st_size for part in (log, *others) if part.exists())
            remaining -= size
            if remaining < 0 and size > len(GONE):
                new = Path(f"{log}.new")
                new.write_bytes(GONE)
                for other in others:
                    other.unlink(missing_ok=True)
                os.replace(new, log)  # a new inode tells readers that the old log is gone
