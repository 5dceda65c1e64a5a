"""The program of a monitor's child process.

It reads calls as JSON lines and answers each one. Few imports keep it small.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import threading
from importlib import import_module


def main() -> None:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # libraries print to stdout
    threading.Thread(target=_end_with_parent, daemon=True).start()
    for line in sys.stdin:
        function, arguments = json.loads(line)
        module, name = function.rsplit(".", 1)
        try:
            answer = {
                "result": getattr(import_module(f"workers.health.{module}"), name)(*arguments)
            }
        except Exception as error:
            answer = {"error": str(error).strip().partition("\n")[0][:300] or type(error).__name__}
        print(json.dumps(answer), file=answers, flush=True)


def _end_with_parent() -> None:
    """Kill this process and its children when the parent's pipe closes, even if a call hangs."""
    hangup = select.poll()
    hangup.register(0, select.POLLHUP)
    hangup.poll()
    os.killpg(os.getpid(), signal.SIGKILL)


def play(reading: object, hang: bool) -> object:
    """Answer for a recorded device."""
    if hang:
        threading.Event().wait()
    return reading


if __name__ == "__main__":
    main()
