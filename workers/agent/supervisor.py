"""What an agent does without orders: it prepares its node, and watches it.

- An agent without a coordinator ends its ranks and frees their memory, so that nothing leaks or
  trains beside its successor.
- An agent that cannot reach a neighbor ends its ranks much sooner: they cannot train anyway, and
  another node may replace it.
- An agent whose folders were cleaned exits, and the job recovers as from any lost agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time

from keepstep.common.network.untrusted_peers import report_untrusted_peers_at
from keepstep.frameworks.registry import find_strategy
from workers.agent.generations import GenerationController
from workers.agent.leader import LeaderTracker
from workers.agent.parts import AgentParts
from workers.agent.status import read_progress
from workers.network.link_probes import PROBE_S
from workers.system.background import BackgroundTasks

_log = logging.getLogger(__name__)

STARTUP_POLL_S = 0.02  # the shortest pause between readings of the status pages while ranks start
TRAINING_POLL_S = 0.1  # while they train; the launcher reports their end
LONGEST_POLL_S = 0.5
POLL_SHARE = 0.01  # of the time since the ranks' launch
FOLDER_POLL_S = 1.0
PORT_POLL_S = 2.0  # the kernel's table of sockets takes milliseconds to read


class AgentSupervisor:
    """Runs the loops that watch ranks, launcher, folders, neighbors and the coordinator."""

    def __init__(
        self,
        parts: AgentParts,
        generations: GenerationController,
        leader: LeaderTracker,
        wake_up: asyncio.Event,
    ) -> None:
        self._parts = parts
        self._context = parts.context
        self._ranks = parts.ranks
        self._generations = generations
        self._leader = leader
        self._wake_up = wake_up  # ends a pause of ``_watch_ranks``

    def start(self, tasks: BackgroundTasks) -> None:
        spec = self._context.spec
        tasks.start(self._parts.setup.run())
        tasks.start(self._watch_ranks())
        tasks.start(self._exit_without_leader())
        tasks.start(self._parts.kernels.store_until_closed())
        tasks.start(self._exit_if_cleaned())
        # With these strategies, each rank opens its own port for the others.
        if find_strategy(spec.framework, spec.strategy).peer_variables:
            tasks.start(self._watch_ports())
        if spec.resources.nodes > 1:
            tasks.start(self._watch_links())
        tasks.start(self._parts.peer_server.serve())

    async def _watch_ranks(self) -> None:
        """Read the ranks' progress, and do the chores that are due."""
        while not self._context.is_closed:
            await self._pause()
            try:
                if self._ranks.living:
                    read_progress(self._parts)
                await self._generations.free_old_copies()
                await self._generations.check_success_files()
                await self._parts.setup.replace_exited_launcher()
            except Exception:  # this task must not end
                _log.exception("checking the ranks failed; trying again")

    async def _pause(self) -> None:
        """Wait until the next check of the ranks.

        The pause grows with their age, and a change ends it. Only the shortest pause is never cut
        short, because more checks would only compete with the restart.
        """
        ranks_are_starting = self._ranks.living and not self._ranks.all_training
        shortest_s = STARTUP_POLL_S if ranks_are_starting else TRAINING_POLL_S
        age_s = time.monotonic() - self._ranks.launched_at
        pause_s = min(max(shortest_s, POLL_SHARE * age_s), LONGEST_POLL_S)
        if self._wake_up.is_set() or pause_s == STARTUP_POLL_S:
            await asyncio.sleep(STARTUP_POLL_S)
        else:
            timer = asyncio.get_running_loop().call_later(pause_s, self._wake_up.set)
            await self._wake_up.wait()
            timer.cancel()
        self._wake_up.clear()

    async def _watch_links(self) -> None:
        """End the ranks when a link to a neighbor breaks."""
        links = self._parts.network.links
        while not self._context.is_closed:
            await asyncio.sleep(PROBE_S)
            links.probe(self._parts.snapshots.redundancy.estimate_restart_s())
            broken = links.list_broken()
            if broken:
                self._generations.stop_for_broken_link(broken[0])
                self._context.notify_change()

    async def _exit_if_cleaned(self) -> None:
        """Exit once a cleaner has removed files of the job. The ranks end with their agent.

        They must not go on, because another user could take a folder's name and plant files.
        """
        while not self._context.is_closed:
            if cleaned := self._parts.folders.list_cleaned():
                _log.error("something has removed %s, so this agent exits", cleaned[0])
                os._exit(1)
            await asyncio.sleep(FOLDER_POLL_S)

    async def _watch_ports(self) -> None:
        """Report untrusted peers that are connected to the servers of TensorFlow and JAX.

        These frameworks open their ports themselves, so KeepStep cannot check a peer before it
        connects.
        """
        while not self._context.is_closed:
            await asyncio.sleep(PORT_POLL_S)
            with contextlib.suppress(OSError):
                await asyncio.to_thread(
                    report_untrusted_peers_at, self._context.shm, self._ranks.ports()
                )

    async def _exit_without_leader(self) -> None:
        """End everything and exit once no coordinator can reach this agent any more."""
        await self._leader.wait_until_lost()
        if self._context.is_closed:
            return
        try:
            await self._parts.close()
        finally:
            os._exit(0)
