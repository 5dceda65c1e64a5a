"""What all parts of an agent share. It knows nothing of launcher, ranks or snapshots."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from keepstep.common.validation.secret_masking import SecretMask
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.reasons import EventReason
from workers.agent.storage_probe import StorageMonitor
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import NodePlace

NOTED_LAUNCHES = 10  # each status repeats the notes of this many launches

RankNote = tuple[int, EventReason, str]  # rank, reason, text


class NodeContext:
    """A node's place in its group, its folders, and its ways to report to the coordinator."""

    def __init__(
        self,
        spec: GroupSpec,
        index: int,
        mark: str,
        shm: Path,
        tmp: Path,
        home: Path,
        notify_change: Callable[[], None],
    ) -> None:
        self.spec = spec  # with the nodes that are active now
        self.index = index
        self.mark = mark  # identifies this node of this attempt, as in the names of its folders
        self.shm = shm  # its folder in shared memory
        self.shm_files = NodeFiles(shm)
        self.tmp = tmp
        self.home = home  # the job's own folder, as this node sees it
        self.notify_change = notify_change  # call it when the coordinator must learn news at once
        self.storage = StorageMonitor(spec, index, notify_change)
        self.mask = SecretMask(())  # hides the job's secrets in texts; it knows none yet
        self.notes = NodeNotes()
        self.is_closed = False

    @property
    def training_ranks(self) -> tuple[int, ...]:
        """The training ranks that this node has now."""
        return self.spec.ranks_on(self.index)

    @property
    def all_ranks(self) -> tuple[int, ...]:
        """The training and the serving ranks of this node."""
        return self.spec.processes_on(self.index)

    def adopt_active_nodes(self, nodes: tuple[NodePlace, ...]) -> None:
        self.spec = replace(self.spec, nodes=nodes)

    def close(self) -> None:
        """Tell all parts to start nothing any more."""
        self.is_closed = True


class NodeNotes:
    """Collects the notes that the coordinator turns into events. Any thread may add one."""

    def __init__(self) -> None:
        self._notes: list[RankNote] = []
        # How many notes there were at each of the last launches.
        self._counts_at_launch = deque([0], maxlen=NOTED_LAUNCHES)

    def __iter__(self) -> Iterator[RankNote]:
        return iter(self._notes)

    def add(self, rank: int, reason: EventReason, text: str) -> None:
        self._notes.append((rank, reason, text))

    def add_once(self, rank: int, reason: EventReason, text: str) -> bool:
        """Add a note unless it is already there. Return whether it is new."""
        if (rank, reason, text) in self._notes:
            return False
        self.add(rank, reason, text)
        return True

    def mark_launch(self) -> None:
        self._counts_at_launch.append(len(self._notes))

    def list_recent(self) -> tuple[tuple[RankNote, ...], int]:
        """Return the notes for the agent's status, and the number of older notes that are omitted.

        A status repeats the notes of the last NOTED_LAUNCHES launches. Older notes about degraded
        snapshots stay too, without duplicates, because the coordinator checks whether that ever
        happened.
        """
        # This many notes existed before the oldest of those launches.
        older_count = self._counts_at_launch[0]
        lasting = dict.fromkeys(
            (rank, reason, text)
            for rank, reason, text in self._notes[:older_count]
            if reason == EventReason.SNAPSHOTS_DEGRADED
        )
        return (*lasting, *self._notes[older_count:]), older_count - len(lasting)
