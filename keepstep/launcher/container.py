"""Makes a command in a container behave like a child process, with every engine.

    caller -> ``run_on_host`` -> engine ... ``run_in_container`` -> command

The two halves share a Unix socket. Command, variables and open files cross it, so none of them
shows in the engine's command line or records. When ``run_on_host`` dies, the socket closes, and
``run_in_container`` ends all processes of the container. The engine and ``run_in_container`` lack
the job's mark, so no sweep kills them before they have removed the container.

The "engine" is the program that runs containers, such as Podman. A job's "mark" is a variable in
the environment of its processes, by which a cleanup "sweep" finds them.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from keepstep.system.process_tree import adopt_orphans, end_orphans

NOT_STARTED = "the container did not start"
POLL_S = 0.05
MOST_FILES = 253  # Linux's limit for one message
_CALL_TEMPLATE = (
    f"import sys; sys.path.append({str(Path(__file__).parents[2])!r}); "
    "from keepstep.launcher.container import {0}; {0}()"
)


@dataclass(frozen=True)
class ContainerCommand:
    """How to start a job's container.

    ``command``: starts the image's Python with the arguments that follow.
    ``env``: for the engine.
    ``hidden``: the command does not get these variables while they have these values.
    """

    command: list[str]
    env: dict[str, str]
    hidden: dict[str, str]

    def prefix(self, file: Path) -> tuple[str, ...]:
        """Return a command that runs the rest of the line in a new container.

        It needs ``file``, in a private folder that both see.
        """
        file.touch(mode=0o600)
        file.write_text(json.dumps(vars(self)))
        return (sys.executable, *_python_arguments("run_on_host"), str(file))


def _python_arguments(function: str) -> tuple[str, ...]:
    """Return the arguments with which a bare Python calls a function of this module."""
    return ("-I", "-S", "-c", _CALL_TEMPLATE.replace("{0}", function))


def run_on_host() -> NoReturn:
    """Run a command in a new container, and end in the same way as the command does.

    ``sys.argv`` has the file with the ``ContainerCommand``, and then the command.
    """
    file, *command = sys.argv[1:]
    container = ContainerCommand(**json.loads(Path(file).read_text()))
    files = _inherited_files()
    env = {name: value for name, value in os.environ.items() if container.hidden.get(name) != value}
    request = {
        "command": command,
        "env": env,
        "cwd": os.getcwd(),
        "umask": os.umask(0o077),  # the old one; the new one makes our socket private
        "files": files,
    }
    connection = _start_engine(container, Path(file).with_name(f"container-{os.getpid()}.socket"))
    # Descriptors can travel only with some data, so send one byte. ``request`` has their numbers.
    socket.send_fds(connection, [b"."], files)
    connection.sendall(json.dumps(request).encode() + b"\n")
    # A negative code is a signal. If no code arrives, the command counts as killed.
    code = -signal.SIGKILL.value
    with contextlib.suppress(OSError, ValueError):
        code = int(connection.recv(16))
    # Die from the same signal as the command, so that our caller sees the same status.
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def _inherited_files() -> list[int]:
    """Return the open file descriptors of this process."""
    # The listing includes its own descriptor, which is closed by the time of the check.
    return [
        number
        for number in map(int, os.listdir("/proc/self/fd"))
        if os.path.lexists(f"/proc/self/fd/{number}")
    ]


def _start_engine(container: ContainerCommand, address: Path) -> socket.socket:
    """Start the engine, and return the connection to ``run_in_container``.

    Exits if the engine ends first.
    """
    os.chdir(address.parent)  # the whole path may be too long for a socket
    with socket.socket(socket.AF_UNIX) as listener, tempfile.TemporaryFile(dir=".") as output:
        address.unlink(missing_ok=True)
        listener.bind(address.name)
        listener.listen()
        command = [*container.command, *_python_arguments("run_in_container"), str(address)]
        engine = subprocess.Popen(
            command,
            cwd="/",
            env=container.env,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            umask=0o022,
        )
        try:
            # Wait until ``run_in_container`` connects. If the engine exits first, its output says
            # why.
            while not select.select([listener], [], [], POLL_S)[0]:
                if engine.poll() is not None:
                    output.seek(0)
                    printed = output.read().decode(errors="replace").strip()
                    cause = printed or f"exit code {engine.returncode}"
                    sys.exit(f"{NOT_STARTED}: {cause}")
            return listener.accept()[0]
        finally:
            address.unlink()


def run_in_container() -> NoReturn:
    """Receive a command from ``run_on_host``, run it as a child, and send back its exit code.

    Then end all other processes. ``sys.argv[1]`` is the path of the socket.
    """
    folder, name = os.path.split(sys.argv[1])
    # The whole path may be too long for a socket.
    os.chdir(folder)
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(name)
    _, files, _, _ = socket.recv_fds(connection, 1, MOST_FILES)
    request = json.loads(connection.makefile("rb").readline())
    env = {**os.environ, **request["env"]}
    if not os.access(env.get("HOME", ""), os.W_OK):  # libraries keep their caches there
        env["HOME"] = env.get("TMPDIR", "/tmp")
    # Become the parent of processes whose own parent exits, so that we can end them later.
    adopt_orphans()
    # This pipe becomes readable whenever a child ends.
    wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
    child = os.fork()
    if child == 0:
        os.umask(request["umask"])
        # The descriptors have arrived under new numbers, but the command expects the host's.
        host_numbers = dict(zip(files, request["files"], strict=True))
        _execute(request["command"], env, request["cwd"], host_numbers)
    code = None
    while code is None:
        readable, _, _ = select.select([connection.fileno(), wake_read], [], [])
        if connection.fileno() in readable:  # ``run_on_host`` has died
            break
        os.read(wake_read, 4096)
        code = _reap(child)
    end_orphans(())
    with contextlib.suppress(OSError):
        connection.send(str(code).encode())
    os._exit(0)


def _reap(child: int) -> int | None:
    """Reap all children that have ended. Return the exit code of ``child`` if it is one of them."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return None
        if pid == child:
            return os.waitstatus_to_exitcode(status)


def _execute(command: list[str], env: dict[str, str], cwd: str, files: dict[int, int]) -> NoReturn:
    """Become ``command``. ``files``: for each descriptor, the number that it had outside."""
    try:
        os.setsid()
        # First move all descriptors out of the way, so that renumbering one overwrites no other.
        first_free = max(*files, *files.values()) + 1
        copies = {
            fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, first_free): number
            for file, number in files.items()
        }
        for file in files:
            os.close(file)
        for copy, number in copies.items():
            os.dup2(copy, number)
        for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these
            signal.signal(ignored, signal.SIG_DFL)
        os.chdir(cwd)
        os.execvpe(command[0], command, env)
    except OSError as error:
        print(
            f"cannot execute {command[0]!r} in the container: {error}", file=sys.stderr, flush=True
        )
    finally:
        os._exit(127)
