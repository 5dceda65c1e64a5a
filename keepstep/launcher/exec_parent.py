"""The parent of a command of `keepstep job exec`, in the job's runtime:
``python start.py exec <socket fd>``.

Invariant: when the command exits or the agent's socket closes, every process below this one ends,
including daemons. Only then does the agent get the exit code.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import socket
import sys
import termios
import threading
from pathlib import Path
from typing import NoReturn

from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    ExecExited,
    Interrupt,
    StartExec,
    decode_message,
    encode_message,
)
from keepstep.system.process_tree import adopt_orphans, end_orphans


def main() -> None:
    """Receive the command and its three standard streams, run it, and report its exit code."""
    link = socket.socket(fileno=int(sys.argv[2]))
    link.set_inheritable(False)
    data, streams, _, _ = socket.recv_fds(link, MESSAGE_BYTES, 3)
    # The agent has closed the socket without an order.
    if not data:
        return
    order: StartExec = decode_message(data, StartExec)
    # Become the parent of any daemon that the command starts, so that we can end it below.
    adopt_orphans()
    pid = os.fork()
    if pid == 0:
        _exec_command(order, streams)
    for fd in streams:
        os.close(fd)
    threading.Thread(target=_relay_signals, args=(link, pid), daemon=True).start()
    ended_pid, status = os.wait()
    while ended_pid != pid:  # an adopted orphan
        ended_pid, status = os.wait()
    end_orphans(())
    code = os.waitstatus_to_exitcode(status)
    if code < 0:  # a signal has killed it, which a shell reports as 128 + the signal's number
        code = 128 - code
    with contextlib.suppress(OSError):
        link.send(encode_message(ExecExited(code)))


def _relay_signals(link: socket.socket, pid: int) -> None:
    """Pass on Ctrl-C, and kill the command when the agent closes the socket or dies."""
    with contextlib.suppress(OSError):
        while data := link.recv(MESSAGE_BYTES):
            # An interrupt is the only message that we expect. Any other raises an error here.
            decode_message(data, Interrupt)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGINT)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _exec_command(order: StartExec, streams: list[int]) -> NoReturn:
    """Replace this forked child by the command. ``streams``: its stdin, stdout and stderr."""
    command = order.command or [shutil.which("bash") or "sh"]
    try:
        os.setsid()
        for number, fd in enumerate(streams):
            os.dup2(fd, number)
            os.close(fd)
        if os.isatty(0):  # make it the controlling terminal
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        # Ignored and blocked signals survive an exec, so reset them.
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())  # Ray blocks SIGINT in its workers
        with contextlib.suppress(OSError):
            # If memory runs out, the kernel kills this process before a rank.
            Path("/proc/self/oom_score_adj").write_text("1000")
        os.chdir(order.cwd)
        # As for a rank, "python" means this interpreter, which has the job's packages.
        program = sys.executable if command[0] in ("python", "python3") else command[0]
        os.execvpe(program, command, os.environ | order.env)
    except OSError as error:
        os.write(
            2, f"keepstep: cannot run {command[0]!r} in {order.cwd}: {error.strerror}\n".encode()
        )
        # These are a shell's codes for "not executable" and "not found".
        os._exit(126 if isinstance(error, PermissionError) else 127)
    finally:
        # After any other error, this fork must not go on with the parent's code.
        os._exit(125)
