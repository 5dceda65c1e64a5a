"""Serves PyTorch's rendezvous store behind a gate.

The store has no login: whoever reaches it can take the place of a rank.

The gate owns the port that ranks know. It refuses untrusted peers before it reads a byte, and
relays all other connections to the store. The store accepts only a TCP socket, which all users of
the machine could reach. So that socket requires TCP signatures (RFC 2385), with a key that only the
gate knows.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import secrets
import signal
import socket
import struct
import threading
from functools import partial
from pathlib import Path

from keepstep.common.untrusted_peers import describe_untrusted_peer, report_untrusted_peer
from keepstep.protocol.messages import OpenStore
from keepstep.protocol.notes import leave_note
from keepstep.protocol.peer_address import address_family
from keepstep.protocol.reasons import EventReason
from keepstep.system.tcp_sockets import to_endpoint, was_reset

# The store needs the gate's port number, so it gets a loopback address that no node has.
STORE_HOST = "127.255.255.254"
CHUNK_BYTES = 1 << 16
_TCP_MD5SIG_EXT = 32
_FLAG_PREFIX = 1
# Address family and address, flags, prefix length, key length, interface, key.
_MD5SIG = struct.Struct("=H126xBBHi80s")


def serve_store(order: OpenStore, shm: Path, port_pipe: int) -> None:
    """Serve one generation's rendezvous store until killed.

    It listens before any rank starts, so no rank has to retry its connection.
    """
    from torch.distributed import TCPStore

    # Each rank's connection takes three file descriptors here.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    listener = socket.create_server(
        (order.host, order.port), family=address_family(order.host), backlog=socket.SOMAXCONN
    )
    gate = StoreProxy(listener, shm)
    threading.Thread(target=gate.run, name="keepstep-gate", daemon=True).start()
    # The store listens on the gate's inner socket, so only relayed connections reach it.
    create_store = partial(
        TCPStore,
        order.host,
        gate.port,
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=gate.inner.detach(),
    )
    try:
        store = create_store()
    except NotImplementedError:  # before torch 2.8, only the server without libuv takes a socket
        store = create_store(use_libuv=False)
    # The launcher waits for this line, and reports the port to the agent.
    os.write(port_pipe, f"{store.port}\n".encode())
    os.close(port_pipe)
    while True:
        signal.pause()


class StoreProxy:
    """Relays connections from ``listener`` to ``inner``, which only this gate can reach."""

    def __init__(self, listener: socket.socket, shm: Path) -> None:
        """Open ``inner``, the socket on which the store will listen.

        If the kernel cannot sign its connections, go on without signatures. A note in ``shm`` then
        becomes a warning in the job's events.
        """
        self._listener = listener
        self._shm = shm
        self._key: bytes | None = secrets.token_bytes(32)
        self.port: int = listener.getsockname()[1]
        self.inner = socket.socket()
        try:
            _require_signatures(self.inner, self._key)
        except OSError as error:  # in FIPS mode, and in some sandboxes
            self._key = None
            text = (
                f"this node's kernel cannot sign TCP connections ({error.strerror}), "
                "so other users of the node could reach the ranks' rendezvous store and take the "
                "place of a rank. Share the node only with people you trust"
            )
            leave_note(shm, 0, EventReason.NOTICE, "", text)
        self.inner.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # The store needs the same port number as the gate, so it gets its own loopback address.
        self.inner.bind((STORE_HOST, self.port))
        self.inner.listen(socket.SOMAXCONN)

    def run(self) -> None:
        """Serve forever.

        If that fails, end the process: the agent notices that, but not a store that no longer
        answers.
        """
        try:
            asyncio.run(self._accept())
        finally:
            os._exit(1)

    async def _accept(self) -> None:
        """Accept connections forever. Relay those of the job, and refuse and report all others."""
        self._listener.setblocking(False)
        relays: set[asyncio.Task[None]] = set()  # the loop keeps only weak references
        while True:
            with contextlib.suppress(ConnectionError):
                outer, peer = await asyncio.get_running_loop().sock_accept(self._listener)
                untrusted_peer = describe_untrusted_peer(
                    self._shm, to_endpoint(outer.getsockname()), to_endpoint(peer)
                )
                # None means that the peer is trusted. We have identified it by its port, which may
                # belong to someone else if the peer has reset the connection. So check for a reset,
                # and do it last.
                if untrusted_peer is None and not was_reset(outer):
                    relay = asyncio.create_task(self._relay(outer))
                    relays.add(relay)
                    relay.add_done_callback(relays.discard)
                else:
                    report_untrusted_peer(
                        self._shm,
                        0,
                        untrusted_peer or "",
                        "the ranks' rendezvous store",
                        "KeepStep refused the connection, so it got nothing",
                    )
                    outer.close()
            await asyncio.sleep(0)  # a flood of connections must not stall the relays

    async def _relay(self, outer: socket.socket) -> None:
        """Connect to the store, and copy bytes both ways between it and the client ``outer``."""
        with outer, socket.socket() as inner, contextlib.suppress(OSError):
            inner.setblocking(False)
            if self._key is not None:
                _require_signatures(inner, self._key)
            for end in (outer, inner):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().sock_connect(inner, (STORE_HOST, self.port))
            await asyncio.gather(_copy(outer, inner), _copy(inner, outer))


async def _copy(source: socket.socket, target: socket.socket) -> None:
    """Pass on all that ``source`` sends, and then its end."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        while data := await loop.sock_recv(source, CHUNK_BYTES):
            await loop.sock_sendall(target, data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _require_signatures(sock: socket.socket, key: bytes) -> None:
    """Make the kernel sign the socket's packets, and drop those without the signature.

    The option's value is Linux's ``struct tcp_md5sig``: address family, flags, prefix length, key
    length, interface and key. Prefix length 0 applies the key to every peer address.
    """
    sock.setsockopt(
        socket.IPPROTO_TCP,
        _TCP_MD5SIG_EXT,
        _MD5SIG.pack(socket.AF_INET, _FLAG_PREFIX, 0, len(key), 0, key),
    )
