"""Turns SIGTERM into a request to stop, which all ranks follow after the same step."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from types import FrameType

from keepstep.common.network.agreement import RankAgreement


class StopHandler:
    """Records a request to stop, and decides after which step this rank follows it.

    ``is_alone``: this rank cannot agree with any other, so it stops as soon as it is asked to.
    """

    def __init__(self, agreement: RankAgreement, is_alone: bool) -> None:
        self._agreement = agreement
        self._is_alone = is_alone
        self.requested = False
        # False: no loop asks ``run.should_stop``, so SIGTERM must end the process as usual.
        self.is_watched = True
        self.is_seen_by_script = False  # ``run.should_stop`` returned True

    def is_due(self, job_steps: int) -> bool:
        """Tell the script whether to leave its loop after this step.

        Call it only once a stop was requested.
        """
        stop_at = self._agreement.stop_at
        self.is_seen_by_script = self._is_alone or (stop_at is not None and job_steps >= stop_at)
        return self.is_seen_by_script

    def wait_for_request(self) -> None:
        while not self.requested:
            time.sleep(0.05)

    def handle_sigterm(self, prepare_termination: Callable[[], bool]) -> None:
        """Make SIGTERM request a stop, then call the script's own handler. Needs the main thread.

        ``prepare_termination`` returns True if no training loop would see that request. The signal
        then ends the process as usual, unless there is another handler.
        """
        previous = signal.getsignal(signal.SIGTERM)
        if previous is signal.SIG_IGN:
            return

        def on_sigterm(number: int, frame: FrameType | None) -> None:
            # If the script or a library has a handler too, that one decides whether the process
            # ends. It may be older than ours, or it may have replaced ours and now call it.
            is_only_handler = not callable(previous) and signal.getsignal(number) is on_sigterm
            if is_only_handler and prepare_termination():
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
            self.requested = True
            if callable(previous):
                previous(number, frame)

        def reset_in_child() -> None:  # otherwise SIGTERM could not end a forked child
            if signal.getsignal(signal.SIGTERM) is on_sigterm:
                signal.signal(signal.SIGTERM, previous)

        signal.signal(signal.SIGTERM, on_sigterm)
        os.register_at_fork(after_in_child=reset_in_child)
