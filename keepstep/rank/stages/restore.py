"""Reads the state that a rank resumes from, and adapts it if the number of ranks has changed."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from keepstep.common.progress import PROGRESS
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig, RestoreConfig
from keepstep.snapshot.reading.reader import RestoredState, open_copies, open_snapshot
from keepstep.snapshot.reading.resize_summary import OldRankSample
from keepstep.state.elastic import adapt_local_state
from keepstep.state.saved_stages import SavedStage, unpack_stages
from keepstep.state.tree import StateError, StateUnavailable

_WAITS = (
    "Although the script says elastic=True, this job will wait for a lost node instead of "
    "shrinking: {problem}. To let it shrink, use"
)
KEEPS_SIZE = (
    f"{_WAITS} data = keepstep.data.Batches(len(dataset), batch_size) and data.loader(dataset)"
)
FIXED_SHARDS = f"{_WAITS} fully_shard"


def find_indivisible_part(parts: Mapping[str, Any]) -> str | None:
    """Describe the first part that is or holds a position among one rank's samples.

    Return None if there is none.
    """
    data = sys.modules.get("torch.utils.data")
    if data is None:
        return None
    kinds = data.DataLoader | data.DistributedSampler | data.IterableDataset
    for name, part in parts.items():
        held = {f"{name}.{key}": value for key, value in getattr(part, "__dict__", {}).items()}
        for path, value in ({name: part} | held).items():
            if isinstance(value, kinds) and hasattr(value, "state_dict"):
                return (
                    f"{path} is a {type(value).__name__}, so another number of ranks would skip "
                    "or repeat samples"
                )
    return None


def read_state(environment: RankConfig, begin: RestoreConfig) -> RestoredState:
    """Open the state in shared memory that ``begin`` names. Raises StateUnavailable."""
    assert environment.shm is not None
    place = environment.place
    try:
        if begin.staged is not None or begin.world_size is not None:
            folder = begin.staged or NodeFiles(environment.shm).copies(begin.step).name
            return open_copies(
                environment.shm,
                folder,
                place.rank,
                place.world_size,
                begin.world_size,
                PROGRESS.show,
            )
        first = place.rank - place.local_rank
        return open_snapshot(
            environment.shm, place.rank, range(first, first + place.local_world_size), begin.step
        )
    except (StateError, OSError) as error:
        raise StateUnavailable(
            f"restore: cannot read the state of step {begin.step}: {error}"
        ) from error


def unpack_rank_stages(
    environment: RankConfig, state: RestoredState, elastic: bool
) -> tuple[list[SavedStage], int]:
    """Return (this rank's state of each stage, the index of the stage that saved them).

    Raises StateError.
    """
    if not state.ranks:
        return unpack_stages(state.step, state.shared, state.own)
    before = len(state.ranks)
    rank = environment.place.rank
    world_size = environment.place.world_size
    if not elastic:
        raise StateError(
            f"restore: {before} ranks saved the state of step {state.step}, "
            f"but this job now has {world_size}. "
            f"Run it with {before} ranks, or call run.restore(..., elastic=True)"
        )
    try:
        stages, current = resize_stages(state, rank, world_size)
    except StateError as error:
        raise StateError(
            f"restore: cannot resume step {state.step} of {before} ranks with {world_size}: {error}"
        ) from error
    if rank == min(before, world_size - 1):  # the first rank that may reseed generators
        names = ", ".join(sorted(stages[current].reseed))
        seeds = f" New random seeds for ranks from {before} on: {names}" if names else ""
        print(
            f"keepstep: Resuming step {state.step} of {before} ranks with {world_size} "
            f"ranks.{seeds}",
            flush=True,
        )
    return stages, current


def resize_stages(state: RestoredState, rank: int, world_size: int) -> tuple[list[SavedStage], int]:
    """Return the result of ``unpack_rank_stages`` for a state that another number of ranks saved.

    Raises StateError.
    """
    assert state.ranks is not None
    sample = OldRankSample(state.ranks.summaries(), rank, world_size)
    trees: dict[int, Any] = {}
    # In growing batches, so that state that differs on all ranks is refused early.
    while len(trees) < len(sample.ranks):
        trees = state.ranks.trees(sample.ranks[: 3 + 2 * len(trees)])
        unpacked = [unpack_stages(state.step, state.shared, tree) for tree in trees.values()]
        stages_per_rank, currents = zip(*unpacked, strict=True)
        stages = [
            _adapt_stage(dict(zip(trees, same_stage, strict=True)), len(state.ranks), rank)
            for same_stage in zip(*stages_per_rank, strict=True)
        ]
    sample.complete([stage.own.parts for stage in stages], trees, state.ranks.holder)
    return stages, currents[0]


def _adapt_stage(by_rank: dict[int, SavedStage], saved_by: int, rank: int) -> SavedStage:
    stage = by_rank[rank % saved_by]
    local_states = {old_rank: saved.own for old_rank, saved in by_rank.items()}
    own, reseed = adapt_local_state(local_states, saved_by, rank, stage.generators)
    return replace(stage, own=replace(own, elastic=True), reseed=reseed)
