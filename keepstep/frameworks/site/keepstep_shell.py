"""Records how each Python program of a job's shell script ends, because the shell may hide that.

Every such program loads this file, with any Python from 3.6 on. So it imports next to nothing.

The record is one line: the exit code, 1 if the script handles a failure, and the program's name.
A signal leaves no time to write, so the code says "killed" while the program runs.
"""

import atexit
import os
import sys
from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

RECORD_VARIABLE = "KEEPSTEP_PROGRAM_RECORD"
MAX_SCRIPT_BYTES = 1 << 20
_KILLED = -9
_EXIT_MODULE = "keepstep.common.training_exit"
_TESTS_EXIT_CODE = ("if ", "elif ", "while ", "until ", "timeout ")


def read_shell_text(pid: int) -> str:
    """Return a shell's arguments and the script that it runs. Raises OSError."""
    with open(f"/proc/{pid}/cmdline", "rb") as arguments:
        pieces = arguments.read().split(b"\0")
    paths = [os.path.join(b"/proc/%d/cwd" % pid, word) for word in pieces[1:]]
    # Bash keeps its script open as 255, which still works after a `cd`.
    path = next(filter(os.path.isfile, [b"/proc/%d/fd/255" % pid, *paths]), None)
    if path:
        with open(path, "rb") as script:
            pieces.append(script.read(MAX_SCRIPT_BYTES))
    return os.fsdecode(b"\n".join(pieces))


def _is_failure_handled(name: str) -> bool:
    lines = read_shell_text(os.getppid()).replace("\\\n", " ").splitlines()
    return any(
        "||" in line.partition(name)[2] or line.lstrip().startswith(_TESTS_EXIT_CODE)
        for line in lines
        if name in line
    )


def watch_program() -> None:
    """Make this program the rank's last one, unless another Python program has started it."""
    path = os.environ.pop(RECORD_VARIABLE, "")
    pid = os.getpid()
    if not path or os.getsid(0) == pid:  # the launcher sees how the rank's first process ends
        return
    name = os.path.basename(getattr(sys, "argv", ["python"])[0])
    # A shell makes its background programs ignore SIGINT. It may kill those on purpose.
    signals = import_module("_signal")
    is_in_background = signals.getsignal(signals.SIGINT) == signals.SIG_IGN
    try:
        description = f"{_is_failure_handled(name):d} {name}"
        while_running = os.fsencode(f"{0 if is_in_background else _KILLED} {description}")
        with open(path, "wb") as file:
            file.write(while_running)
    except OSError:
        return

    def record(code: int) -> None:
        try:
            with open(path, "r+b") as file:
                # A success must not replace the record of a program that has run beside it.
                if os.getpid() == pid and (code or file.read() == while_running):
                    file.truncate(0)
                    os.pwrite(file.fileno(), os.fsencode(f"{code} {description}"), 0)
        except OSError:
            return

    def record_exit() -> None:
        has_crashed = getattr(sys, "last_value", None) is not None
        record(1 if has_crashed else getattr(sys.modules.get(_EXIT_MODULE), "exit_code", 0))

    def record_before(function: str) -> None:
        original = getattr(os, function)

        def wrapper(*args: "Any", **options: "Any") -> "Any":
            record(args[0] if args and isinstance(args[0], int) else 0)
            return original(*args, **options)

        setattr(os, function, wrapper)

    def exit_and_record(code: "Any" = None, original: "Any" = sys.exit) -> None:
        try:
            recorder = code and import_module(_EXIT_MODULE)
        except Exception:  # this Python is too old for KeepStep
            recorder = None
        if recorder:
            recorder.exit_and_record(original, code)
        original(code)

    atexit.register(record_exit)
    sys.exit = exit_and_record  # type: ignore[assignment]
    for function in ("_exit", "execv", "execve"):  # these skip the exit handlers
        record_before(function)
