"""The node's side of `keepstep port-forward`: an exec whose input and output carry a tunnel.

Invariant: a connection gets data only if all sockets that listened on its port belong to the job,
and were the same before and after we connected. So no other process can have taken it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from glob import glob
from ipaddress import IPv6Address

from keepstep.common.tunnel import Tunnel
from keepstep.system.process_tree import list_descendants
from keepstep.system.tcp_sockets import (
    LISTEN,
    IpAddress,
    TcpSocket,
    is_own_address,
    iter_tcp_sockets,
)
from workers.contract.orders import CHUNK_BYTES, ExecInput, ExecOutput
from workers.system.background import run_in_thread
from workers.system.processes import list_group_processes

# A read holds a thread of the server, and tunnels stay open for days. So the client waits instead.
READ_WAIT_S = 0.05


class PortSession:
    """Connects a client to one port of the job's processes. ``mark``: theirs on this node."""

    def __init__(self, port: int, mark: str) -> None:
        self._port = port
        self._mark = mark
        self._tunnel = Tunnel(self._connect)
        self._accepted_bytes = 0
        self._last_output = ExecOutput(-1)
        self._read_lock = asyncio.Lock()
        self._connect_lock = asyncio.Lock()
        self._checked_listeners: set[TcpSocket] = set()

    async def write(self, client_input: ExecInput) -> int:
        """Accept the data that is new. Return the bytes accepted since the start."""
        if client_input.offset <= self._accepted_bytes:
            new_data = client_input.data[self._accepted_bytes - client_input.offset :]
            self._accepted_bytes += len(new_data)
            self._tunnel.feed(new_data)
        return self._accepted_bytes

    async def read(self, number: int) -> ExecOutput:
        """Return the next piece of output, or the last one again if ``number`` is not new."""
        async with self._read_lock:
            if number > self._last_output.number:
                # With only one stream, this is still below Ray's limit for a message.
                data = await self._tunnel.take(3 * CHUNK_BYTES, READ_WAIT_S)
                self._last_output = ExecOutput(number, data)
            return self._last_output

    def end(self) -> None:
        self._tunnel.close()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the job's listener. Raises OSError with a message for the user."""
        async with self._connect_lock:  # so that a burst of connections needs only one thread
            listeners = await run_in_thread(self._require_own_listeners)
            host = _choose_host(next(iter(listeners)).local[0])
            reader, writer = await asyncio.open_connection(host, self._port)
            if await run_in_thread(_list_listeners, self._port) != listeners:
                writer.close()
                raise OSError(f"the listener on port {self._port} has just changed; try again")
        return reader, writer

    def _require_own_listeners(self) -> set[TcpSocket]:
        """Return the port's listeners. Raises OSError unless there are some, and all are ours."""
        listeners = _list_listeners(self._port)
        if not listeners:
            raise OSError(
                f"nothing listens on port {self._port} on the rank's node; "
                "start your program there, or choose another rank"
            )
        if listeners != self._checked_listeners:  # the search reads all of /proc
            open_files = _list_open_files(self._mark)
            # Compare the user too, because anyone can give a process the job's mark.
            if not all(
                f"socket:[{listener.inode}]" in open_files and listener.user == os.geteuid()
                for listener in listeners
            ):
                raise OSError(
                    f"a process outside the job listens on port {self._port}; "
                    "start your program in the job, on another port"
                )
            self._checked_listeners = listeners
        return listeners


def _list_listeners(port: int) -> set[TcpSocket]:
    return {one for one in iter_tcp_sockets() if one.state == LISTEN and one.local[1] == port}


def _list_open_files(mark: str) -> set[str]:
    """Return what the job's processes have open. The agent, which listens for Ray, is left out."""
    open_files = set()
    # A container's processes are not below the agent, and a child may have lost the mark.
    for pid in {*list_group_processes(mark), *list_descendants(os.getpid())}:
        for link in glob(f"/proc/{pid}/fd/*"):
            with contextlib.suppress(OSError):
                open_files.add(os.readlink(link))
    return open_files


def _choose_host(bound: IpAddress) -> str:
    """Return an address at which a listener with this address answers."""
    if not bound.is_unspecified:
        return str(bound)
    # Many containers have no ::1, but a listener on :: usually takes IPv4 too.
    return "::1" if bound.version == 6 and is_own_address(IPv6Address("::1")) else "127.0.0.1"
