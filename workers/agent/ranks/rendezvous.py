"""The rendezvous stores in a node's launcher: one per generation whose rank 0 runs there."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable

from keepstep.protocol.messages import LauncherOrder, OpenStore
from workers.network.tcp_ports import PortBlock

OPEN_TIMEOUT_S = 10.0


class RendezvousStores:
    """Opens the stores, and tracks their ports.

    ``send`` sends an order to the launcher and raises ConnectionError if it is gone.
    ``secret`` signs what ranks write to a store.
    """

    def __init__(self, send: Callable[[LauncherOrder], None]) -> None:
        self.secret = secrets.token_hex(16)
        self._send = send
        self._ports: dict[int, asyncio.Future[int]] = {}
        self._port_blocks: dict[int, PortBlock] = {}

    def __contains__(self, generation: int) -> bool:
        return generation in self._ports

    async def open(self, generation: int, host: str) -> int:
        """Start the generation's store if necessary, and return its port once it listens.

        Raises ConnectionError, TimeoutError.
        """
        if generation not in self._ports:
            # Reserve a block of ports, because some libraries also use those after the store's
            # port.
            block = PortBlock(host)
            try:
                self._send(OpenStore(generation, host, block.port))
            except ConnectionError:
                block.free()
                raise
            self._port_blocks[generation] = block
            self._ports[generation] = asyncio.get_running_loop().create_future()
        # All callers share this future, so the timeout of one must not cancel it.
        return await asyncio.wait_for(asyncio.shield(self._ports[generation]), OPEN_TIMEOUT_S)

    def mark_listening(self, generation: int, port: int) -> None:
        """Record that the generation's store is listening, which ends the wait in ``open``."""
        pending_port = self._ports.get(generation)
        if pending_port is not None and not pending_port.done():
            pending_port.set_result(port)

    def mark_ended(self, generation: int) -> None:
        """Forget a store that has exited, so that the next ``open`` starts a new one."""
        if generation in self._port_blocks:
            self._port_blocks.pop(generation).free()
        port = self._ports.pop(generation, None)
        if port is not None and not port.done():
            port.set_exception(ConnectionError("the rendezvous store exited before it was ready"))

    def clear(self) -> None:
        """Forget all stores, because the launcher has exited and they with it."""
        for port in self._ports.values():
            port.cancel()
        self._ports.clear()
        for block in self._port_blocks.values():
            block.free()
        self._port_blocks.clear()
