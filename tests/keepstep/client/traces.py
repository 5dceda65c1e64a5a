"""Records the fingerprints of a trial, as ``keepstep study resume`` does."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path

from keepstep.protocol.reasons import EventReason
from orchestrator.core.experiments.studies.resume import TrialTrace, read_trace
from tests.keepstep.warm import Warm

EVENTS = (EventReason.DRILL_INJECTED, EventReason.RESUME_REQUESTED)


def trace_of(warm: Warm, shm: Path, ranks: int, command: str, ends: list[int], **variables: str) -> TrialTrace:
    """Run a trial in generations that end after the given steps."""
    logs = {}
    for file in filter(Path.is_file, shm.iterdir()):
        file.unlink()
    for generation, (after, last) in enumerate(pairwise([0, *ends])):
        trial = json.dumps({"last_step": last, "seed": 0, "fp32": False, "fingerprints": True})
        warm.run(
            shm, ranks, command, [0] * ranks, {"step": after, "source": "memory"} if after else None, KEEPSTEP_TRIAL=trial, **variables
        )
        logs |= {(generation, rank): warm.text(rank) for rank in range(ranks)}
    return read_trace(logs, (), EVENTS)
