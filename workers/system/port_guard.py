"""Keeps a job from taking the port of its agent or coordinator, which it can kill. Ray sends its token to whoever listens there."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
from pathlib import Path

import psutil

from workers.system.descriptors import closing
from workers.system.processes import CLUSTER_MARK

GUARD_S = 300.0  # for peers to learn of the death
_WAITS = '(read line < /proc/self/fd/$1; while [ -d "$2" ]; do sleep $3; done; exec sleep $3) &'


def guard_ports(record: Path | None) -> None:
    """As root, keep the ports on which this process listens taken until GUARD_S after its end. Raises OSError.

    They refuse connections then, as free ports do. They also stay taken while the folder ``record`` exists: a job can freeze its
    coordinator, which then calls a dead agent much later."""
    listeners = [one.fd for one in psutil.Process().net_connections("tcp") if one.status == psutil.CONN_LISTEN]
    with contextlib.ExitStack() as stack:
        guards = [stack.enter_context(closing(_bind_beside(listener))) for listener in listeners]
        lifeline = stack.enter_context(closing(os.pipe()[0]))  # the other end closes with this process
        failed = subprocess.call(
            ["sh", "-c", _WAITS, "keepstep-port-guard", str(lifeline), record or "", f"{GUARD_S:g}"],
            pass_fds=[lifeline, *guards],
            env={"PATH": os.defpath, CLUSTER_MARK: os.environ.get(CLUSTER_MARK, "")},
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    if failed:
        raise OSError("cannot start the process that guards Ray's port")


def _bind_beside(descriptor: int) -> int:
    """Return a socket that has the address of a listening one, does not listen, and shares it with no later socket."""
    with socket.socket(fileno=os.dup(descriptor)) as listener, socket.socket(listener.family) as guard:
        if guard.family == socket.AF_INET6:
            guard.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        sharing = [(listener, socket.SO_REUSEPORT), (guard, socket.SO_REUSEPORT), (guard, socket.SO_REUSEADDR)]
        for one, option in sharing:
            one.setsockopt(socket.SOL_SOCKET, option, 1)
        guard.bind(listener.getsockname())
        for one, option in sharing:
            one.setsockopt(socket.SOL_SOCKET, option, 0)
        return guard.detach()
