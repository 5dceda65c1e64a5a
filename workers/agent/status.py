"""The status of an agent: what it contains, and when the coordinator gets a new one."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable

from workers.agent.generations import GenerationController
from workers.agent.parts import AgentParts
from workers.contract.agent_messages import AgentStatus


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
        retries_files=parts.files.is_retrying,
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
    )
    return context.mask.message(status)
