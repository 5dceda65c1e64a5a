"""Shows progress between two steps on the status page, so that a long evaluation does not look like a hang."""

from __future__ import annotations

from threading import get_native_id

from keepstep.protocol.status_page import StatusPage


class ProgressHeartbeat:
    """Does nothing until ``attach``."""

    def __init__(self) -> None:
        self._board: StatusPage | None = None
        self._thread = 0

    def attach(self, board: StatusPage | None) -> None:
        """Use ``board`` from now on. Call it in the thread that trains."""
        self._board, self._thread = board, get_native_id()

    def show(self) -> None:
        """Record that the trainer has finished a batch, or a resize has read an old rank."""
        if self._board is not None:
            self._board.progress()

    def batch_wanted(self) -> None:
        """Record that the thread that trains asks for its next batch. Other threads and processes may keep loading while it hangs."""
        if get_native_id() == self._thread:
            self.show()


PROGRESS = ProgressHeartbeat()  # one for the process, because data loaders do not know the run
