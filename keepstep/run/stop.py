"""Turns SIGTERM into a request to stop, which all ranks follow after the same step."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from enum import Enum, auto
from types import FrameType

from keepstep.common.agreement import RankAgreement


class StopState(Enum):
    """How far a stop has come."""

    NONE = auto()
    REQUESTED = auto()  # SIGTERM has arrived
    DUE = auto()  # all ranks have saved the step after which they stop
    SEEN = auto()  # ``run.should_stop`` has returned True


class StopHandler:
    """Follows a request to stop. ``is_alone``: this rank has no other with which to agree."""

    def __init__(self, agreement: RankAgreement, is_alone: bool) -> None:
        self._agreement = agreement
        self._is_alone = is_alone
        self.state = StopState.NONE

    @property
    def is_requested(self) -> bool:
        return self.state is not StopState.NONE

    def request(self) -> None:
        if self.state is StopState.NONE:
            self.state = StopState.REQUESTED

    def agree_on_step(self, step: int, step_seconds: float) -> int:
        """Return the step after which all ranks stop, or 0. Call it after each step."""
        if self.state is not StopState.REQUESTED:
            return 0
        self._agreement.agree_on_stop(step, step_seconds)
        return self._agreement.stop_at or 0

    def tell_script(self, may_stop_now: bool) -> bool:
        """Return whether the script should leave its loop, and remember if it has heard that."""
        if (self.is_requested and self._is_alone and may_stop_now) or self.state is StopState.DUE:
            self.state = StopState.SEEN
        return self.state is StopState.SEEN

    def wait_for_request(self) -> None:
        """Wait for SIGTERM. One that the script has ignored does not count."""
        if self.state is StopState.DUE:
            self.state = StopState.NONE
        while not self.is_requested:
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
            self.request()
            if callable(previous):
                previous(number, frame)

        def reset_in_child() -> None:  # otherwise SIGTERM could not end a forked child
            if signal.getsignal(signal.SIGTERM) is on_sigterm:
                signal.signal(signal.SIGTERM, previous)

        signal.signal(signal.SIGTERM, on_sigterm)
        os.register_at_fork(after_in_child=reset_in_child)
