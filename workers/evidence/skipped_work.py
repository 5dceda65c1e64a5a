"""Find work that a restart skips: work after ``run.step()`` in the training loop. The restored state already counts that step as done.

Each rank records where it called ``run.step()``. If it dies long after a step, its agent inspects the source at these lines.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, read_rank_json
from keepstep.protocol.report import RankPhase
from keepstep.rank.loops import work_after
from workers.contract.messages import RankReport

MIN_SECONDS_AFTER_STEP, MIN_STEPS_AFTER_STEP = 1.0, 3.0  # a rank that dies sooner after a step was probably in the next one
MAX_SOURCE_BYTES = 2 << 20


def unrepeated_work(shm: Path, rank: RankReport, frames: Sequence[str] | None) -> str | None:
    """Return the place of the work after ``run.step()`` in which the rank was probably interrupted, such as "train.py:16"; else None.

    ``frames``: its stack, if taken since its last step. Without one, we assume that a rank that died long after a step was in that work."""
    if rank.step is None or rank.step_at is None or rank.ended_at is None or rank.phase is RankPhase.DONE:
        return None
    soon = rank.ended_at - rank.step_at < max(MIN_SECONDS_AFTER_STEP, MIN_STEPS_AFTER_STEP * (rank.step_seconds or 0.0))
    if soon and rank.phase is not RankPhase.PAUSED:
        return None
    with contextlib.suppress(OSError, ValueError, SyntaxError, RecursionError):
        for name, line in read_rank_json(NodeFiles(shm).step_calls(rank.rank), list[tuple[str, int]]):
            source = Path(name)
            if not source.is_file() or source.stat().st_size > MAX_SOURCE_BYTES:
                return None
            work, ends_in_loop = work_after(source.read_text(errors="replace"), line)
            for first, last in work:
                if frames is None or any(f"({source.name}:{at})" in frame for at in range(first, last + 1) for frame in frames):
                    return f"{source.name}:{first}"
            if ends_in_loop:
                return None
    return None
