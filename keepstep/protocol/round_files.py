"""How a node's ranks and their agent talk about rounds: the agent leaves its verdict in a file, and
ranks ring a bell, which is a pipe.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import astuple, dataclass
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, write_atomically


@dataclass(frozen=True)
class RoundVerdict:
    """What the rounds have settled.

    Within a generation, only ``agreed`` may decrease: back to ``safe``, if it is damaged.
    """

    safe: int = 0  # all ranks have this step; 0: none yet
    agreed: int = 0  # likewise; newer than ``safe`` while its parity is computed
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
        self._verdict = NodeFiles(shm).verdict()
        self._bell = NodeFiles(shm).bell()
        self._verdict_name = os.fsencode(self._verdict)  # small states look for it at each step

    def verdict(self) -> RoundVerdict | None:
        """Return the agent's verdict, or None until the first round begins."""
        if not os.access(self._verdict_name, os.F_OK):
            return None
        try:
            # A snapshot asks several times, and ``open`` takes far longer.
            file = os.open(self._verdict_name, os.O_RDONLY)
        except FileNotFoundError:  # a cleaner was faster
            return None
        try:
            return RoundVerdict(*map(int, os.read(file, 256).split()))
        finally:
            os.close(file)

    def publish(self, verdict: RoundVerdict) -> None:
        """Write the verdict for the ranks. Raises OSError."""
        write_atomically(self._verdict, b"%d %d %d" % astuple(verdict))

    @property
    def has_bell(self) -> bool:
        """Whether an agent runs rounds once a rank rings."""
        return self._bell.exists()

    def ring(self) -> None:
        """Wake the agent, because a snapshot is complete. It never blocks."""
        with contextlib.suppress(OSError):
            # As a reader too, to avoid SIGPIPE.
            bell = os.open(self._bell, os.O_RDWR | os.O_NONBLOCK)
            try:
                os.write(bell, b"!")
            finally:
                os.close(bell)

    def install_bell(self) -> int:
        """Return the file from which the agent reads the rings. Raises OSError."""
        os.mkfifo(self._bell, 0o600)
        return os.open(self._bell, os.O_RDWR)

    def clear(self) -> None:
        """Remove what an earlier generation has left. Call it while no rank runs."""
        self._verdict.unlink(missing_ok=True)
        self._bell.unlink(missing_ok=True)
