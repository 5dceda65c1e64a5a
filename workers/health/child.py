"""The program of a monitor's child process.

It reads calls as JSON lines and answers each one. Few imports keep it small.
"""

import json
import os
import select
import signal
import sys
import threading
from importlib import import_module


def main() -> None:
    """Run each call from stdin, and write its result or its error to stdout.

    A call is ``["module.function", arguments]``, for a module in ``workers.health``.
    """
    # Keep stdout for our answers. What libraries print there goes to stderr instead.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    for line in sys.stdin:
        qualified_name, arguments = json.loads(line)
        module, name = qualified_name.rsplit(".", 1)
        try:
            function = getattr(import_module(f"workers.health.{module}"), name)
            answer = {"result": function(*arguments)}
        except Exception as error:
            first_line = str(error).strip().partition("\n")[0]
            answer = {"error": first_line[:300] or type(error).__name__}
        print(json.dumps(answer), file=answers, flush=True)


def _end_with_parent() -> None:
    """Kill this process and its children when the parent's pipe closes, even if a call hangs."""
    hangup = select.poll()
    hangup.register(0, select.POLLHUP)
    hangup.poll()
    os.killpg(os.getpid(), signal.SIGKILL)


def play(reading: object, hang: bool) -> object:
    """Stand in for a probe of a recorded device: return ``reading``, or hang forever."""
    if hang:
        threading.Event().wait()
    return reading


if __name__ == "__main__":
    main()
