"""How a node's ranks and their agent talk about rounds, which make a large snapshot safe.

The agent leaves its verdict in a file, and ranks ring a bell, which is a pipe.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import astuple, dataclass
from pathlib import Path

from keepstep.protocol.node_files import (
    NodeFiles,
    open_job_file,
    write_atomically,
)


@dataclass(frozen=True)
class RoundVerdict:
    """What the rounds have settled.

    Within a generation, only ``agreed`` may decrease: back to ``safe``, if it is damaged.
    """

    safe: int = 0  # all ranks have this step; 0: none yet
    agreed: int = 0  # all ranks have this step too; it is ahead of ``safe`` until it has parity
    next: int = 1  # the first step that may still become safe

    @property
    def first_pending(self) -> int:
        """The first step that is not safe yet but may become so.

        In a generation's first round, ``next`` is the restored step, which is safe already.
        """
        return max(self.next, self.safe + 1)


class RoundFiles:
    """The files through which a node's ranks and their agent coordinate rounds."""

    def __init__(self, shm: Path) -> None:
        self._verdict_path = NodeFiles(shm).verdict()
        self._bell_path = NodeFiles(shm).bell()
        # Encode it once, because a rank with a small state looks for the file at each step.
        self._encoded_verdict_path = os.fsencode(self._verdict_path)

    def verdict(self) -> RoundVerdict | None:
        """Return the agent's verdict, or None if the ranks take part in no rounds yet."""
        if not os.access(self._encoded_verdict_path, os.F_OK):
            return None
        try:
            # Each snapshot reads this several times, and the built-in ``open`` is far slower.
            file = open_job_file(self._verdict_path)
        except FileNotFoundError:  # a cleaner of shared memory has just removed it
            return None
        try:
            return RoundVerdict(*map(int, os.read(file, 256).split()))
        finally:
            os.close(file)

    def published_at(self) -> float:
        """Return the Unix time of the agent's verdict, or 0 if there is none."""
        try:
            return self._verdict_path.stat().st_mtime
        except FileNotFoundError:
            return 0.0

    def publish(self, verdict: RoundVerdict) -> None:
        """Write the verdict for the ranks. Raises OSError."""
        write_atomically(self._verdict_path, b"%d %d %d" % astuple(verdict))

    @property
    def has_bell(self) -> bool:
        """Whether an agent runs rounds once a rank rings."""
        return self._bell_path.exists()

    def ring(self) -> None:
        """Wake the agent, because a snapshot is complete. It never blocks."""
        with contextlib.suppress(OSError):
            # Open it for reading too, so that the write cannot cause SIGPIPE.
            bell = os.open(self._bell_path, os.O_RDWR | os.O_NONBLOCK)
            try:
                os.write(bell, b"!")
            finally:
                os.close(bell)

    def install_bell(self) -> int:
        """Return the file from which the agent reads the rings. Raises OSError."""
        os.mkfifo(self._bell_path, 0o600)
        return os.open(self._bell_path, os.O_RDWR)

    def clear(self) -> None:
        """Remove what an earlier generation has left. Call it while no rank runs."""
        self._verdict_path.unlink(missing_ok=True)
        self._bell_path.unlink(missing_ok=True)
