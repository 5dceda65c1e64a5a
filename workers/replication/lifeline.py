"""A silent connection from a training node's agent to the machine that copies its snapshots.

It shows that machine, the copy holder, when the agent's process has ended, and its ranks with it.
A living agent sends a byte before it closes the connection. So an orderly close without that byte
comes from the kernel, and proves that the process has ended. A TCP reset proves nothing.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from keepstep.protocol.peer_address import PeerAddress
from workers.contract.agent_messages import AgentEnd
from workers.replication.channel import PeerChannel
from workers.replication.peer_server import PeerServer
from workers.system.background import start_thread


@dataclass(frozen=True)
class LifelineRequest:
    incarnation: str


def open_lifeline(holder: PeerAddress, incarnation: str) -> threading.Event:
    """Connect to the copy holder in the background. Set the returned event to close cleanly.

    ``incarnation`` is the random id of this agent's process.
    """
    ended = threading.Event()

    def hold() -> None:
        with (
            contextlib.suppress(ConnectionError),
            contextlib.closing(PeerChannel.open(holder)) as channel,
        ):
            channel.send(LifelineRequest(incarnation))
            ended.wait()
            channel.send_bytes(b".")  # tells the holder that we close on purpose

    start_thread(hold)
    return ended


class LifelineWatch:
    """The copy holder's end of a lifeline. A thread calls ``changed`` when an agent has ended."""

    def __init__(self, peer_server: PeerServer, changed: Callable[[], object]) -> None:
        self._changed = changed
        self._ended: tuple[str, float] | None = None  # the incarnation, and a monotonic time
        peer_server.handle(LifelineRequest, self._watch)

    def find_end(self) -> AgentEnd | None:
        """Return which agent process has ended last and how long ago, or None if none has."""
        ended = self._ended  # read once, because another thread sets it
        if ended is None:
            return None
        incarnation, ended_at = ended  # an incarnation is the random id of an agent's process
        return AgentEnd(incarnation, age_s=time.monotonic() - ended_at)

    def _watch(self, lifeline: LifelineRequest, channel: PeerChannel) -> None:
        """Wait until the lifeline closes. If no byte came first, record the end of its agent."""
        if channel.await_close():
            self._ended = lifeline.incarnation, time.monotonic()
            self._changed()
