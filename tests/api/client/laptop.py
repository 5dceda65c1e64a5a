"""Acts as a user's machine: ``python -m tests.api.client.laptop SYSTEM COMMANDS [FRAMEWORK]``. It needs only the light package.

It hides what SYSTEM lacks, trains alone, runs COMMANDS (JSON), and prints their exit codes and outputs as JSON.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import importlib
import io
import json
import os
import pkgutil
import re
import sys
from typing import Any

NOT_ON_MACOS = {
    "os": r"O_PATH|O_TMPFILE|O_DIRECT|memfd_.*|posix_f.*|sched_.etaffinity|pipe2|eventfd.*|.*xattr|fdatasync|copy_file_range|pidfd_open",
    "mmap": r"MADV_DONTFORK|MADV_HUGEPAGE|MAP_POPULATE",
    "socket": r"AF_NETLINK|SOCK_NONBLOCK|SO_BINDTODEVICE|SO_PEERCRED|TCP_INFO|MSG_NOSIGNAL",
    "select": r"epoll",
}
NOT_ON_WINDOWS = {
    "os": r"O_(DIRECTORY|NOFOLLOW|NONBLOCK|CLOEXEC)|gete?[ug]id|[gs]etsid|.*fork|pread.*|pwrite.*|fch.*|f?statvfs|sysconf|killpg|mkfifo",
    "mmap": r"MADV_.*|MAP_.*|PROT_.*",
    "socket": r"AF_UNIX|MSG_DONTWAIT",
    "signal": r"SIG(KILL|HUP|WINCH|PIPE|USR.|ALRM|CHLD|STOP|CONT|QUIT)|pthread_.*|alarm|pause|setitimer",
}
UNIX_MODULES = ("fcntl", "termios", "tty", "pty", "pwd", "grp", "resource")


class RestrictedModule:
    """A module as KeepStep sees it. Other libraries keep the real one, because they know that they run on Linux."""

    def __init__(self, module: Any, hidden: str) -> None:
        self._module, self._hidden = module, hidden

    def __getattr__(self, name: str) -> Any:
        if re.fullmatch(self._hidden, name):
            raise AttributeError(f"this system has no {self._module.__name__}.{name}")
        return getattr(self._module, name)


def simulate(system: str) -> None:
    tables = [NOT_ON_MACOS, NOT_ON_WINDOWS] if system == "windows" else [NOT_ON_MACOS]
    real_import, real_stat = builtins.__import__, os.stat

    def restricted_import(name: str, globals: Any = None, *args: Any, **options: Any) -> Any:
        module = real_import(name, globals, *args, **options)
        if not (globals or {}).get("__name__", "").startswith("keepstep"):
            return module
        if system == "windows" and name in UNIX_MODULES:
            raise ModuleNotFoundError(name)
        hidden = "|".join(table[name] for table in tables if name in table)
        return RestrictedModule(module, hidden) if hidden else module

    def hide_folders(event: str, args: tuple[Any, ...]) -> None:
        if event in ("open", "os.listdir", "os.scandir") and str(args[0]).startswith(("/proc/", "/sys/", "/dev/shm")):
            raise FileNotFoundError(errno.ENOENT, "hidden", args[0])

    def restricted_stat(path: Any, **options: Any) -> os.stat_result:
        hide_folders("open", (path,))
        return real_stat(path, **options)

    builtins.__import__, os.stat = restricted_import, restricted_stat
    sys.addaudithook(hide_folders)


def train_alone() -> None:
    import keepstep

    run = keepstep.start()
    parts = {"model": sys.modules["torch"].nn.Linear(2, 2)} if "torch" in sys.modules else {}
    data = keepstep.data.Batches(8, 2)
    run.restore(data=data, **parts)
    for _batch in data:
        run.step(loss=1.0)
        if run.steps == 3:
            break
    assert run.steps == 3


def run_command(words: list[str]) -> tuple[Any, str]:
    from keepstep.cli.main import main

    sys.argv, output, code = ["keepstep", *words], io.TextIOWrapper(io.BytesIO(), "utf-8"), None
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            main()
        except SystemExit as end:
            code = end.code or 0
    output.seek(0)
    return code, output.read()


def main(system: str, commands: str, framework: str = "numpy") -> None:
    importlib.import_module(framework)
    if system != "linux":
        simulate(system)
    train_alone()
    for package in map(importlib.import_module, ("keepstep.cli", "keepstep.client")):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    print(json.dumps({name: run_command(words) for name, words in json.loads(commands).items()}))


if __name__ == "__main__":
    main(*sys.argv[1:])
