"""Shows progress between two steps on the status page, so that a long evaluation does not look like
a hang.
"""

from __future__ import annotations

from threading import get_native_id

from keepstep.protocol.status_page import StatusPage


class ProgressHeartbeat:
    """Shows progress between two steps on the status page. Does nothing until ``attach``."""

    def __init__(self) -> None:
        self._status_page: StatusPage | None = None
        self._training_thread_id = 0

    def attach(self, status_page: StatusPage | None) -> None:
        """Use ``status_page`` from now on. Call it in the thread that trains."""
        self._status_page = status_page
        self._training_thread_id = get_native_id()

    def show(self) -> None:
        """Record that the trainer has finished a batch, or a resize has read an old rank."""
        if self._status_page is not None:
            self._status_page.progress()

    def batch_wanted(self) -> None:
        """Record that a batch is requested, if the training thread is the one that asks.

        Other threads and processes do not count, because they may keep loading while it hangs.
        """
        if get_native_id() == self._training_thread_id:
            self.show()


PROGRESS = ProgressHeartbeat()  # one for the process, because data loaders do not know the run
