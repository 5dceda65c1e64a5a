"""Records how each Python program of a job's shell script ends, because the shell may hide that.

Every such program loads this file, with any Python from 3.6 on. So it imports next to nothing.

The record has a line with two flags and the program's name: whether the script tests its exit code,
and whether it runs in the background. Then follows a byte with the exit code of each program that
has ended since. A signal leaves no time to write one.
"""

import os
import sys
from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

RECORD_VARIABLE = "KEEPSTEP_PROGRAM_RECORD"
MAX_SCRIPT_BYTES = 1 << 20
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


def watch_program() -> None:
    """Make this program the rank's last one, unless another Python program has started it."""
    path = os.environ.pop(RECORD_VARIABLE, "")
    if path and os.getsid(0) != os.getpid():  # the launcher sees how the first process ends
        try:
            _begin_record(path, os.path.basename(getattr(sys, "argv", ["python"])[0]))
        except (OSError, ImportError, AttributeError):
            return


def _begin_record(path: str, name: str) -> None:
    text = read_shell_text(os.getppid()).replace("\\\n", " ")
    for word in getattr(sys, "orig_argv", ()):  # the code after -c may have several lines
        text = text.replace(word, word.replace("\n", " "))
    lines = [" ".join(line.split()) for line in text.splitlines() if name in line]
    after_name = " ".join(line.partition(name)[2] for line in lines)
    is_tested = "||" in after_name or any(line.startswith(_TESTS_EXIT_CODE) for line in lines)
    is_probe = name == "-c" and (is_tested or "&&" in after_name)
    if is_probe or any(excuse in after_name for excuse in ("|| true", "|| :", "| head")):
        return
    ctypes = import_module("ctypes")
    libc = ctypes.CDLL(None)
    on_exit = libc.on_exit
    # A shell makes its background programs ignore SIGINT. It may kill those on purpose.
    signals = import_module("_signal")
    is_in_background = signals.getsignal(signals.SIGINT) == signals.SIG_IGN
    with open(path, "wb") as file:
        file.write(os.fsencode(f"{is_tested:d} {is_in_background:d} {name}\n"))
    # Python's exit handlers cannot see the exit code. Those of C get it and one pointer, just as
    # fputc does.
    libc.fopen.restype = ctypes.c_void_p
    stream = libc.fopen(os.fsencode(path), b"ae")
    if not stream:
        return
    on_exit(libc.fputc, ctypes.c_void_p(stream))
    pid = os.getpid()

    def record_before(function: str) -> None:
        original = getattr(os, function)

        def wrapper(*args: "Any", **options: "Any") -> "Any":
            if os.getpid() == pid:
                code = args[0] if args and isinstance(args[0], int) else 0
                libc.fputc(code, ctypes.c_void_p(stream))
                libc.fflush(ctypes.c_void_p(stream))
            return original(*args, **options)

        setattr(os, function, wrapper)

    for function in ("_exit", "execv", "execve"):  # these skip the exit handlers
        record_before(function)
