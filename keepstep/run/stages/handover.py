"""What one stage (training) of a rank leaves to the next, within a generation.

It is a file, because the next stage may be another process. The next stage reads the states of all
earlier ones from a snapshot, so all ranks must choose the same snapshot.

With a large state, the agents protect snapshots in "rounds". Ranks may then skip different
snapshots.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.rank_config import RankPosition
from keepstep.system.compat import StrEnum

POLL_S = 0.005
# One counter has the number of ranks in its high bits, and the sum of their steps below.
_ONE_RANK = 1 << 48


class StageOutcome(StrEnum):
    """Whether and how the newest stage has ended."""

    NONE = "none"  # no stage has begun
    OPEN = "open"  # it still runs, or its process died
    FINISHED = "finished"
    FAILED = "failed"  # but the job's shell script may start another one
    STOPPED = "stopped"  # the job is being stopped


@dataclass
class StageHandover:
    """How far a rank has come through its stages, and which snapshot holds their state."""

    generation: int
    started_at: float  # of the rank, in Unix seconds
    outcome: StageOutcome = StageOutcome.NONE
    step: int = 0  # the job's step when the newest stage ended
    # The job's step of the snapshot with the newest state of all stages, and of the one to use if
    # ranks differ. 0: the restored state.
    snapshot: int = 0
    fallback: int = 0
    # Replaces ``fallback`` after rounds, where ranks skip different snapshots: a step that they all
    # have had.
    agreed: int | None = None
    trained_to: int | None = None  # the job's step when the stage that saved it ended
    begun: list[dict[str, Any]] = field(default_factory=list)  # the keys of the stages so far
    # For those that have got a saved stage: its index, and their key.
    resumed: list[tuple[int, dict[str, Any]]] = field(default_factory=list)
    # The ``StageSummary`` of each restored stage, once they have been read.
    restored: list[list[Any]] | None = None
    barriers: int = 0  # how often this rank has called ``wait_for_node``
    # If a stop has interrupted the newest stage: ``step`` when that began.
    stopped_from: int | None = None
    # What to tell the user if the rank ends now, because a guess has not been proven yet.
    unproven_guess: str = ""

    def write(self, shm: Path, rank: int) -> None:
        """Store it for the next stage and the node's other ranks. Raises OSError."""
        write_atomically(NodeFiles(shm).stages(rank), json.dumps(asdict(self)).encode())

    def agree_on_snapshot(self, store: Any, world_size: int) -> None:
        """Wait for all ranks, and take the fallback unless they all have the same snapshot.

        They may differ, because a script may change the model on one rank after its last step.
        """
        if hasattr(store, "add"):  # only torch's store can count
            key = f"keepstep/handover/{len(self.begun)}"
            self._exchange_steps(store, key)  # publish this rank's steps before it is counted
            # One counter serves as barrier and comparison: its high bits count the ranks, and its
            # low bits sum up the steps of their snapshots.
            counter = store.add(key, _ONE_RANK + self.snapshot)
            while counter < world_size * _ONE_RANK:
                time.sleep(POLL_S)
                counter = store.add(key, 0)
            newest, fallback = self._exchange_steps(store, key)  # now with those of all ranks
            all_have_newest = counter == world_size * (_ONE_RANK + newest)
            if not all_have_newest:
                self.snapshot = fallback
        # The choice is settled, so it is also the fallback from now on.
        self.fallback = self.snapshot
        self.agreed = None

    def _exchange_steps(self, store: Any, key: str) -> tuple[int, int]:
        """Return the steps of (the newest snapshot, the fallback).

        Usually these are this rank's own. But ``agreed`` is set if ranks may have skipped different
        snapshots. Then publish this rank's two steps in ``store``, and return for each the highest
        that any rank has published so far.
        """
        if self.agreed is None:
            return self.snapshot, self.fallback
        newest = _store_maximum(store, f"{key}/newest", self.snapshot)
        agreed = _store_maximum(store, f"{key}/agreed", self.agreed)
        return newest, agreed

    def wait_for_node(self, shm: Path, position: RankPosition) -> None:
        """Wait until all ranks of this node have made the same call.

        The job's time limits end the wait. Raises OSError.
        """
        self.barriers += 1
        self.write(shm, position.rank)
        first_rank_of_node = position.rank - position.local_rank
        for rank in range(first_rank_of_node, first_rank_of_node + position.local_world_size):
            while not self._has_reached_barrier(shm, rank):
                time.sleep(POLL_S)

    def _has_reached_barrier(self, shm: Path, rank: int) -> bool:
        other = read_handover(shm, rank, self.generation)
        return other is not None and other.barriers >= self.barriers


def _store_maximum(store: Any, key: str, step: int) -> int:
    """Put ``step`` under ``key`` unless a newer one is there. Return the newer one."""
    stored = int(store.compare_set(key, "", str(step)))
    while stored < step:
        stored = int(store.compare_set(key, str(stored), str(step)))
    return stored


def read_handover(shm: Path, rank: int, generation: int) -> StageHandover | None:
    """Return a rank's handover, or None if none of its stages has begun in this generation."""
    with contextlib.suppress(FileNotFoundError):
        handover = StageHandover(**json.loads(NodeFiles(shm).stages(rank).read_text()))
        if handover.generation == generation:
            return handover
    return None


def hold_checkpoint(shm: Path, staged: str) -> None:
    """Link a staged checkpoint into a folder that lasts until ``release_checkpoints``.

    ``staged`` is the folder in shared memory into which the agent has copied the checkpoint. The
    agent frees it once the newest stage is restored. But if that stage has nothing left to train,
    it takes no snapshot, and the next stage needs the checkpoint too.
    """
    held = NodeFiles((shm / staged).resolve().parent).held(staged)  # it may be on disk
    with contextlib.suppress(OSError):
        held.mkdir(exist_ok=True)
        for file in (shm / staged).iterdir():
            with contextlib.suppress(FileExistsError):
                os.link(file, held / file.name)


def release_checkpoints(shm: Path) -> None:
    for place in NodeFiles(shm).state_folders():
        for held in place.glob(NodeFiles(place).held("*").name):
            shutil.rmtree(held, ignore_errors=True)
