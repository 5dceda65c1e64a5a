"""The metric buffer: a ring in shared memory that holds every value of the first or the last rank
until its agent has stored it.

Each generation has its own file, which outlives both rank and agent. The rank publishes a step by
raising WRITTEN after the step's last value, so a kill never leaves half a step. It never overwrites
values that the agent has not freed, and it never waits.

The file has a header, a table of the metrics' names, and the ring. A value refers to its name by
its number in that table. WRITTEN and FREED in the header count all values that the rank has
written, and that the agent has stored.
"""

from __future__ import annotations

import mmap
import os
import struct
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles

CAPACITY = 1 << 18  # values
MAX_NAMES = 500
MAX_NAME_BYTES = 255
GROWTH = 1 << 12  # values for which we reserve memory at once
NAME = struct.Struct(f"{MAX_NAME_BYTES + 1}p")
VALUE = struct.Struct("=4d")  # step, Unix time, number of the name, value
HEADER = struct.Struct("=4Q")
FIRST_STEP, NAMES, WRITTEN, FREED = range(4)  # words of the header; only the agent writes FREED
VALUES_AT = HEADER.size + MAX_NAMES * NAME.size

WARNINGS = {
    "names": (
        f"The metric history holds {MAX_NAMES} names of up to {MAX_NAME_BYTES} bytes, "
        "so it leaves out some metrics. Use fewer or shorter names"
    ),
    "full": (
        "Storage does not accept metrics as fast as they arrive, so their history has a gap. "
        "Training continues. Check the storage"
    ),
    "memory": (
        "Shared memory has no room for metrics, so their history has a gap. Training continues. "
        "Enlarge shared memory"
    ),
}


class MetricBuffer:
    """Writes a rank's metrics into the ring that its agent reads.

    ``warn`` takes a key and a text from WARNINGS. ``continues``: an earlier process of the rank has
    made steps.
    """

    def __init__(
        self,
        shm: Path,
        generation: int,
        warn: Callable[[str, str], None],
        continues: bool = False,
        is_last_rank: bool = False,
    ) -> None:
        self._path = NodeFiles(shm).metrics(generation, is_last_rank)
        self._warn = warn
        self._number_by_name: dict[str, int] = {}
        self._descriptor: int | None = None
        self._reserved_values = 0  # for how many values the file has memory
        self._last_step = 0
        self._continues = continues and self._path.exists()

    def append(self, step: int, at: float, values: Mapping[str, float]) -> None:
        """Record the metrics of a step that ended at Unix time ``at``. Ignore a repeated step.

        Pass the generation's first step even if it has no metrics. The header notes that step, so
        the agent knows from where on this generation replaces the stored history.
        """
        if step <= self._last_step or not self._make_room(step, len(values)):
            return
        self._last_step = step
        written = self._header[WRITTEN]
        # This runs at every step, so look these up only once.
        numbers = self._number_by_name
        memory = self._memory
        pack = VALUE.pack_into
        size = VALUE.size
        for name, value in values.items():
            if name in numbers or self._add_name(name):
                pack(memory, VALUES_AT + written % CAPACITY * size, step, at, numbers[name], value)
                written += 1
        self._header[WRITTEN] = written

    def _make_room(self, step: int, count: int) -> bool:
        """Reserve memory for ``count`` more values. Warn and return False if they do not fit."""
        try:
            if not self._reserved_values:
                self._grow(step)  # this maps the header
            while self._reserved_values < min(CAPACITY, self._header[WRITTEN] + count):
                self._grow(step)
        except OSError:
            if count:
                self._warn_about("memory")
            return False
        unstored_values = self._header[WRITTEN] - self._header[FREED]
        if unstored_values + count > CAPACITY:
            self._warn_about("full")
            return False
        return True

    def _grow(self, step: int) -> None:
        """Reserve memory for GROWTH more values. The first call opens and maps the file.

        With reserved memory, a full /dev/shm raises OSError here instead of causing SIGBUS later.
        """
        # Keep the file open, because a program that cleans up /dev/shm may remove its name.
        if self._descriptor is None:
            flags = os.O_RDWR | os.O_CREAT
            if not self._continues:
                flags |= os.O_TRUNC
            self._descriptor = os.open(self._path, flags, 0o666)
            weakref.finalize(self, os.close, self._descriptor).atexit = False
        with open(self._descriptor, "r+b", closefd=False) as file:
            reserved_bytes = VALUES_AT + (self._reserved_values + GROWTH) * VALUE.size
            os.posix_fallocate(file.fileno(), 0, reserved_bytes)
            # Map the whole ring once. The file is sparse, so only the reserved part takes memory.
            if not self._reserved_values:
                file.truncate(VALUES_AT + CAPACITY * VALUE.size)
                self._memory = mmap.mmap(file.fileno(), 0)
                self._header = memoryview(self._memory)[: HEADER.size].cast("Q")
                # An earlier process of the rank may have left a first step and names.
                self._header[FIRST_STEP] = self._header[FIRST_STEP] or step
                name_table = self._memory[
                    HEADER.size : HEADER.size + self._header[NAMES] * NAME.size
                ]
                for number, (name,) in enumerate(NAME.iter_unpack(name_table)):
                    self._number_by_name[name.decode()] = number
        self._reserved_values += GROWTH

    def _add_name(self, name: str) -> bool:
        """Give a new metric its number. Warn and return False if its name does not fit."""
        number = len(self._number_by_name)
        text = name.encode("utf-8", "replace")
        # Refuse a long name instead of shortening it. The cut could leave half a secret, which we
        # could not mask.
        if number == MAX_NAMES or len(text) > MAX_NAME_BYTES:
            self._warn_about("names")
            return False
        NAME.pack_into(self._memory, HEADER.size + number * NAME.size, text)
        self._number_by_name[name] = number
        self._header[NAMES] = number + 1
        return True

    def _warn_about(self, key: str) -> None:
        self._warn(key, WARNINGS[key])
