"""Prints what a process can see of itself, as one JSON object. Run as a rank and by a plain interpreter, the two must agree."""

import atexit
import builtins
import ctypes
import faulthandler
import gc
import json
import locale
import os
import resource
import signal
import socket
import sys
import tempfile
import threading
import warnings
from pathlib import Path

STATUS = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
PARENT_DEATH = 2
PRCTL = {"dumpable": 3, "keeps capabilities": 7, "timer slack": 30, "subreaper": 37, "no new privileges": 39}


def prctl(option: int) -> int:
    answer = ctypes.c_int()
    into = option in (PARENT_DEATH, PRCTL["subreaper"])
    returned = ctypes.CDLL(None).prctl(option, ctypes.byref(answer) if into else 0, 0, 0, 0)
    return answer.value if into else int(returned)


def stream(name: str) -> list[object]:
    one = getattr(sys, name)
    said = [one.name, one.mode, one.encoding, one.errors, one.line_buffering, one.write_through, type(one.buffer).__name__, one.isatty()]
    return [*said, one is getattr(sys, f"__{name}__")]


def depth(n: int = 0) -> int:
    """How many calls are left."""
    try:
        return depth(n + 1)
    except RecursionError:
        return n


def open_files() -> list[str]:
    found = []
    for fd in sorted(map(int, os.listdir("/proc/self/fd"))):
        try:
            found.append(f"{fd} {os.path.basename(os.readlink(f'/proc/self/fd/{fd}'))}")
        except OSError:  # of the listing itself
            continue
    return found


SEEN = {
    "signal mask": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
    "signal handlers": {s.name: str(signal.getsignal(s)) for s in signal.Signals if signal.getsignal(s) is not signal.SIG_DFL and s < 32},
    "ignored signals": STATUS["SigIgn"],
    "real-time signals": int(STATUS["SigCgt"], 16) >> 32,
    "limits": {name: resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")},
    "umask, user, groups, capabilities": [STATUS[name] for name in ("Umask", "Uid", "Gid", "Groups", "CapEff")],
    "niceness, scheduler, cores": [os.nice(0), os.sched_getscheduler(0), sorted(os.sched_getaffinity(0))],
    "OOM score": Path("/proc/self/oom_score_adj").read_text(),
    "process settings": {name: prctl(option) for name, option in PRCTL.items()},
    "signal when the parent ends": prctl(PARENT_DEATH),
    "session and terminal": [os.getsid(0) == os.getpid(), os.getpgid(0) == os.getpid(), Path("/proc/self/stat").read_text().split()[6]],
    "working directory": os.getcwd(),
    "timers": signal.getitimer(signal.ITIMER_REAL),
    "locale": [locale.setlocale(locale.LC_ALL), locale.getpreferredencoding(False), sys.getfilesystemencoding()],
    "sys.flags, options and warnings": [str(sys.flags), sys._xoptions, sys.warnoptions, [str(f) for f in warnings.filters]],
    "sys.path": sys.path,
    "sys.argv, sys.executable": [sys.argv, sys.orig_argv, sys.executable],
    "__main__": {name: str(value).split(" at 0x")[0] for name, value in sorted(globals().items()) if name.startswith("__")},
    "standard streams": [stream(name) for name in ("stdin", "stdout", "stderr")],
    "open files": open_files(),
    "temporary folder": tempfile.gettempdir(),
    "hooks": [str(h) for h in (sys.excepthook, sys.displayhook, sys.breakpointhook, threading.excepthook, sys.gettrace(), builtins.open)],
    "crash report": faulthandler.is_enabled(),
    "threads": [threading.active_count(), STATUS["Threads"], threading.current_thread() is threading.main_thread(), threading.stack_size()],
    "interpreter settings": [
        sys.getrecursionlimit(),
        sys.getswitchinterval(),
        socket.getdefaulttimeout(),
        gc.isenabled(),
        gc.get_threshold(),
    ],
    "depth of calls": depth() // 20,
    "frozen objects": gc.get_freeze_count() > 1000,  # Python 3.12 freezes a few hundred by itself
    "functions at exit": atexit._ncallbacks(),
    "loaded modules": sorted(sys.modules),
    "command line in ps": Path("/proc/self/cmdline").read_text().split("\0"),
    "environment in ps": sorted(line.partition("=")[0] for line in Path("/proc/self/environ").read_text().split("\0")),
    "environment": sorted(os.environ.items()),
}
print(json.dumps(SEEN))
