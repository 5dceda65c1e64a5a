"""What an agent does without orders: it prepares its node, watches it, and reports its status.

- An agent without a coordinator ends its ranks and frees their memory, so that nothing leaks or
  trains beside its successor.
- An agent that cannot reach a neighbor ends its ranks much sooner: they cannot train anyway, and
  another node may replace it.
- An agent whose folders were cleaned exits, and the job recovers as from any lost agent.
"""

import asyncio
import contextlib
import logging
import math
import os
import time
from collections.abc import Awaitable

from keepstep.common.untrusted_peers import report_untrusted_peers_at
from keepstep.frameworks.registry import find_strategy
from workers.agent.generations import GenerationController
from workers.agent.leader import LeaderTracker
from workers.agent.parts import AgentParts
from workers.agent.peer_network import PROBE_S
from workers.contract.agent_messages import AgentStatus
from workers.system.background import BackgroundTasks

_log = logging.getLogger(__name__)


class StatusChanges:
    """Counts the changes of the status, and wakes the coordinator's poll and the supervisor."""

    def __init__(self, wake_supervisor: asyncio.Event) -> None:
        self.version = 1
        self._wake_supervisor = wake_supervisor
        self._wake_poll = asyncio.Event()
        self._pending_answers = 0  # of running orders that answer with the status
        self._answered_version = 0  # in the last such answer

    def notify(self) -> None:
        self.version += 1
        self._wake_poll.set()
        self._wake_supervisor.set()

    async def wait_for_change(self, version: int, limit_s: float) -> None:
        """Wait at most ``limit_s`` until the status is newer than ``version``.

        A change does not count if the answer to an order has reported it, or is about to.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while self._pending_answers or self.version <= max(version, self._answered_version):
                    self._wake_poll.clear()
                    await self._wake_poll.wait()

    async def answer_instead_of_poll(self, work: Awaitable[AgentStatus]) -> AgentStatus:
        """Await ``work``, an order that answers with the status, and hold back the poll meanwhile.

        So the coordinator does not get the same changes twice. If the order's answer is lost, the
        next heartbeat reports them.
        """
        self._pending_answers += 1
        try:
            status = await work
            self._answered_version = status.version
            return status
        finally:
            self._pending_answers -= 1
            self._wake_poll.set()


def read_progress(parts: AgentParts) -> None:
    """Read status pages, then pins: if we see a rank past a step, we must see its pin too."""
    with contextlib.suppress(OSError, ValueError):  # a page is being replaced; the next read works
        parts.ranks.read_status_pages()
    if parts.snapshots.survey.read_pins():
        parts.context.notify_change()


def collect_status(
    parts: AgentParts, generations: GenerationController, changes: StatusChanges, incarnation: str
) -> AgentStatus:
    """Return the node's status with the ranks' newest progress. Secrets are masked.

    ``incarnation`` identifies this agent process, and differs after its restart.
    """
    context = parts.context
    ranks = parts.ranks
    snapshots = parts.snapshots
    survey = snapshots.survey
    # ``stopped`` means that all ranks have ended, and ``survey`` lists the snapshots that they
    # left.
    stopped = generations.is_stopped
    if ranks.living:
        read_progress(parts)
    notes, notes_left_out = context.notes.list_recent()
    status = AgentStatus(
        index=context.index,
        incarnation=incarnation,
        version=changes.version,
        ready=parts.launcher.ready,
        problem=parts.setup.problem or parts.launcher.problem,
        problem_kind=parts.setup.problem_kind,
        error=parts.launcher.error,
        generation=ranks.generation,
        stopped=stopped,
        ranks=snapshots.redundancy.reports(),
        own_snapshots=survey.own_snapshots,
        staged=dict(snapshots.staging.problem_by_url),
        pinned=dict(survey.pinned),
        metrics=ranks.metrics(),
        stuck_pids=tuple(generations.stuck_pids),
        stuck_s=generations.stuck_s,
        at=time.time(),
        seconds_since_report=ranks.seconds_since_report(),
        seconds_since_progress=ranks.seconds_since_progress(),
        seconds_since_activity=ranks.seconds_since_activity(),
        missing_files=generations.missing_files,
        copying=parts.files.is_copying,
        awaits_launch=parts.files.awaits_launch,
        retries_files=parts.files.is_retrying or ranks.is_showing_output,
        storage=context.storage.status,
        script_checkpoint=parts.files.script_checkpoint,
        stacks_asked_at=ranks.evidence.asked_at,
        stacks=ranks.evidence.stacks,
        notes=notes,
        notes_left_out=notes_left_out,
        copies=survey.copies,
        parity=survey.parity,
        sketches=survey.sketches,
        verdict=ranks.verdict(),
        replicas=survey.read_replicas(),
        fetch=snapshots.fetch.status,
        saving=snapshots.shares.progress,
        # While ranks run, the uploads of their logs would hide a checkpoint that has stalled.
        transfer_idle_s=min(
            snapshots.progress.idle_s(), parts.files.progress.idle_s() if stopped else math.inf
        ),
        fenced_generation=generations.fenced_generation,
        active_nodes_hash=context.spec.active_nodes_hash if stopped else None,
        peer_address=parts.peer_server.address,
        broken_links=parts.network.links.list_broken(),
        network_s=parts.network.links.limit_s,
        severed_link=generations.severed_link,
        addresses=parts.network.addresses,
        preparing=parts.preparation.activity,
        input_changed=parts.setup.input_changed,
        storage_refused=parts.setup.storage_refused,
        user_refused=parts.setup.user_refused,
    )
    return context.mask.message(status)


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
                    self._parts.setup.check_inputs(self._ranks.generation)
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
