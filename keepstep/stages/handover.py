"""What one stage of a rank leaves to the next, within a generation. It is a file, because the next stage may be another process."""

from __future__ import annotations

import contextlib
import json
import os
import time
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path

from keepstep.snapshot.writer import RankPosition

POLL_S = 0.005


class Outcome(StrEnum):
    """Of the newest stage."""

    NONE = "none"  # no stage has begun
    OPEN = "open"  # it still runs, or its process died
    FINISHED = "finished"
    STOPPED = "stopped"  # the job is being stopped


@dataclass
class Handover:
    generation: int
    started_at: float  # of the rank, in Unix seconds
    outcome: Outcome = Outcome.NONE
    step: int = 0  # the job's step when the newest stage ended
    snapshot: int | None = None  # the job's step of the snapshot with the newest state of all stages; None: the restored one has it
    is_final: bool = False  # that snapshot has the last step of its stage
    used: list[int] = field(default_factory=list)  # indices of the stages that have begun
    restored: list[tuple[list[str], int]] | None = None  # key and steps of each stage in the restored state, once it has been read
    barriers: int = 0  # number passed

    def write(self, shm: Path, rank: int) -> None:
        """Raises OSError."""
        fresh = shm / f".stages-{rank}.new"
        fresh.write_text(json.dumps(asdict(self)))
        os.replace(fresh, shm / f"stages-{rank}.json")

    def wait_for_node(self, shm: Path, place: RankPosition) -> None:
        """Wait until all ranks of this node have made the same call. The job's time limits end the wait. Raises OSError."""
        self.barriers += 1
        self.write(shm, place.rank)
        first = place.rank - place.local_rank
        for rank in range(first, first + place.local_world_size):
            while (other := read_handover(shm, rank, self.generation)) is None or other.barriers < self.barriers:
                time.sleep(POLL_S)


def read_handover(shm: Path, rank: int, generation: int) -> Handover | None:
    """Return None if no stage of this rank has begun in this generation."""
    with contextlib.suppress(FileNotFoundError):
        handover = Handover(**json.loads((shm / f"stages-{rank}.json").read_text()))
        if handover.generation == generation:
            return handover
    return None
