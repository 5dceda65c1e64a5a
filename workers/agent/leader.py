"""Track the coordinator that leads an agent, and detect when there is none any more.

An agent without a leader must end itself. No one else can reach it, and another placement of the
job may soon train in its place.
"""

import asyncio
import logging
import os
import time

from keepstep.system.process_tree import read_process_state
from workers.agent.peer_network import silence_limit
from workers.system.background import run_in_thread
from workers.system.clock import seconds_since_boot
from workers.system.ray_workers import find_raylet

_log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.2  # how often we check for a leader
# The agent gives up after this long without a leader. On a busy machine, the next coordinator takes
# minutes to start.
LEADERLESS_S = 300.0
# The same if Ray does not confirm that this node is alive: another placement may start.
CUT_OFF_S = 10.0
# Several tries, because Ray may be slow just then.
RAY_TRIES = 3
RAY_TIMEOUT_S = 2.0
RAY_PAUSE_S = 1.0


class StaleLeader(Exception):
    """The order came from a coordinator that has been replaced."""


class LeaderTracker:
    """The coordinator that the agent on the node ``node_id`` follows.

    ``term``: the highest term that has given orders.
    """

    def __init__(self, node_id: str) -> None:
        self.term = 0
        self._node_id = node_id
        # The last contact, by two clocks. The first includes time that the machine was suspended,
        # in which the job may have moved on, so it decides when we ask Ray whether we are cut off.
        # The second leaves that time out, and measures how long we have waited for a leader.
        self._last_contact = seconds_since_boot()
        self._last_contact_awake = time.monotonic()
        self._raylet_pid = find_raylet()
        self._cut_off_s = silence_limit(CUT_OFF_S)

    def accept(self, term: int) -> None:
        """Record contact with the leader. Raises StaleLeader if a newer one has taken over."""
        if term < self.term:
            raise StaleLeader(
                f"the coordinator of term {term} was replaced by that of term {self.term}"
            )
        self.term = term
        self._last_contact = seconds_since_boot()
        self._last_contact_awake = time.monotonic()

    async def wait_until_lost(self) -> None:
        """Wait until this agent has no leader any more, or until its raylet has ended."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if _has_ended(self._raylet_pid):
                return
            # If Ray confirms that this node is alive, we wait long for the next coordinator. If the
            # node is cut off, we give up much sooner.
            leaderless_s = time.monotonic() - self._last_contact_awake
            if leaderless_s > LEADERLESS_S or await self._is_cut_off():
                return

    @property
    def _silent_s(self) -> float:
        """Seconds since the last contact, including time suspended.

        Others may have moved on meanwhile, so we ask Ray after waking up.
        """
        return seconds_since_boot() - self._last_contact

    async def _is_cut_off(self) -> bool:
        """Return whether the leader is silent, and Ray does not confirm that this node is alive.

        We ask Ray several times, because it may be slow just then. The leader may call meanwhile,
        so we check its silence before each try and at the end.
        """
        # Imported late, because it imports Ray.
        from workers.agent.address import NodeGone, find_node_address

        for _ in range(RAY_TRIES):
            if self._silent_s <= self._cut_off_s:
                return False
            confirmed = False
            try:
                await run_in_thread(find_node_address, self._node_id, limit_s=RAY_TIMEOUT_S)
                confirmed = True
            except NodeGone:
                break
            except Exception as error:
                _log.warning(
                    "lost contact with the coordinator, and Ray does not confirm that this node "
                    "is alive: %r",
                    error,
                )
            # Pause after a confirmation too, because our caller would soon ask Ray again.
            await asyncio.sleep(RAY_PAUSE_S)
            if confirmed:
                return False
        return self._silent_s > self._cut_off_s


def _has_ended(pid: int) -> bool:
    state = read_process_state(pid)
    if state:
        return state == "Z"  # a zombie
    try:
        os.getpgid(pid)  # /proc may hide the processes of other users
    except ProcessLookupError:
        return True
    return False
