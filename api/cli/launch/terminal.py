"""How a launch speaks to its user, and hears signals."""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from keepstep.common.validation import escape_character, is_hidden

STOP_SIGNALS = {signal.SIGTERM, signal.SIGUSR1, signal.SIGINT, signal.SIGHUP}
POLL_S = 0.02


class Interrupted(Exception):
    """A signal arrived while there was nothing to save."""

    def __init__(self, number: int) -> None:
        self.number = number


def say(text: str) -> None:
    text = "".join(escape_character(each) if is_hidden(each) else each for each in text)
    with suppress(OSError):  # a closed terminal must not keep us from saving
        os.write(sys.stderr.fileno(), f"keepstep: {text}\n".encode())


def block_stop_signals() -> None:
    """Keep the signals for ``wait_for_signal``. Call this before the first thread starts.

    Our children inherit the mask. So they survive Slurm, which may signal each process of a job.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # as under nohup
        STOP_SIGNALS.remove(signal.SIGHUP)
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def wait_for_signal(seconds: float, until: Callable[[], object] = lambda: False) -> int | None:
    """Return the next signal. Return None after ``seconds``, or once ``until`` holds."""
    deadline = time.monotonic() + seconds
    while True:
        is_over = until() or time.monotonic() >= deadline
        if received := signal.sigtimedwait(STOP_SIGNALS, 0 if is_over else POLL_S):
            return received.si_signo
        if is_over:
            return None


def pause(seconds: float, until: Callable[[], object] = lambda: False) -> None:
    """Wait like ``wait_for_signal``, but raise Interrupted."""
    if number := wait_for_signal(seconds, until):
        raise Interrupted(number)
