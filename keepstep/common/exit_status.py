"""Remembers that the script exits with an error, because exit handlers cannot see the exit code."""

import sys
import threading
from collections.abc import Callable
from typing import Any

exit_code = 0
failure_callbacks: list[Callable[[], None]] = []


def mark_failed(code: int) -> None:
    """Record the script's nonzero exit code, and call each of ``failure_callbacks``."""
    global exit_code
    exit_code = code
    for callback in failure_callbacks:
        callback()


class _RecordedExit(SystemExit):
    """Records the exit code of a script that our launcher does not run itself, such as one behind a
    shell.
    """

    def __getattribute__(self, name: str) -> Any:
        """Record a failure if this exit really ends the script, with a code other than 0."""
        value = super().__getattribute__(name)
        # The interpreter reads ``code`` when the script has not caught the exit. Only that read has
        # no calling Python frame.
        if name == "code" and value and sys._getframe().f_back is None:
            mark_failed(value if isinstance(value, int) else 1)
        return value


def exit_and_record(original_exit: Callable[[Any], None], code: Any = None) -> None:
    """Wrap ``sys.exit``, so that exit handlers learn of a failing exit code.

    They cannot read that code. ``_RecordedExit`` records it, unless the script catches
    the exception. Only an exit in the main thread ends the process.
    """
    if code and threading.current_thread() is threading.main_thread():
        raise _RecordedExit(code)
    original_exit(code)
