"""Reads the state that a rank resumes from, and adapts it if the number of ranks has changed.

The state holds all of the job's stages (trainings). After such a change, a "resize",
``state.ranks`` has the rank-local states of the "old" ranks that saved it. Otherwise it is None.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from keepstep.common.stopwatch import PROGRESS
from keepstep.dataloading.position import FABRIC_LOADERS
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import RankConfig, RestoreConfig
from keepstep.snapshot.reader import RestoredState, open_copies, open_snapshot
from keepstep.snapshot.resize_summary import OldRankSample
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.elastic import adapt_local_state
from keepstep.state.saved_stages import SavedStage, unpack_stages
from keepstep.state.tree import StateError, StateUnavailable

_WAITS = "This job will wait for a lost node instead of shrinking: {problem}. To let it shrink, use"
KEEPS_SIZE = (
    f"{_WAITS} data = keepstep.data.Batches(len(dataset), batch_size) and data.loader(dataset)"
)
FIXED_SHARDS = f"{_WAITS} DDP or fully_shard (FSDP 2)"


def find_indivisible_part(parts: Mapping[str, Any]) -> str | None:
    """Return why a part cannot be restored with another number of ranks, or None if all can.

    A PyTorch loader, sampler or dataset with a ``state_dict`` saves its position among one rank's
    samples, which we cannot divide among other ranks. We check each part and its attributes.
    """
    torch_data = sys.modules.get("torch.utils.data")
    if torch_data is None:
        return None
    positioned_types = (
        torch_data.DataLoader | torch_data.DistributedSampler | torch_data.IterableDataset
    )
    for name, part in parts.items():
        attributes = {
            f"{name}.{key}": value for key, value in getattr(part, "__dict__", {}).items()
        }
        for path, value in ({name: part} | attributes).items():
            is_fabric = isinstance_by_name(value, *FABRIC_LOADERS)
            if is_fabric or (isinstance(value, positioned_types) and hasattr(value, "state_dict")):
                return (
                    f"{path} is a {type(value).__name__}, so another number of ranks would skip "
                    "or repeat samples"
                )
    return None


def read_state(config: RankConfig, restore: RestoreConfig) -> RestoredState:
    """Open the state in shared memory that ``restore`` names. Raises StateUnavailable."""
    assert config.shm is not None
    position = config.position
    try:
        is_resized = restore.world_size is not None
        if restore.staged is not None or is_resized:  # it is in a folder, not in the rank's slots
            folder = restore.staged or NodeFiles(config.shm).copies(restore.step).name
            return open_copies(
                config.shm,
                folder,
                position.rank,
                position.world_size,
                restore.world_size,
                PROGRESS.show,
            )
        # The ranks of a node each hold a share of the replicated state, so read all their slots.
        first_rank_of_node = position.rank - position.local_rank
        return open_snapshot(
            config.shm,
            position.rank,
            range(first_rank_of_node, first_rank_of_node + position.local_world_size),
            restore.step,
        )
    except (StateError, OSError) as error:
        raise StateUnavailable(
            f"restore: cannot read the state of step {restore.step}: {error}"
        ) from error


def unpack_rank_stages(
    config: RankConfig, state: RestoredState, elastic: bool
) -> tuple[list[SavedStage], int]:
    """Return (this rank's state of each stage, the index of the stage that saved them).

    If another number of ranks has saved the state, adapt it, which needs ``elastic``. Raises
    StateError.
    """
    if not state.ranks:  # the number of ranks is the same
        return unpack_stages(state.step, state.shared, state.own)
    old_world_size = len(state.ranks)
    rank = config.position.rank
    world_size = config.position.world_size
    if not elastic:
        raise StateError(
            f"restore: {old_world_size} ranks saved the state of step {state.step}, "
            f"but this job now has {world_size}. "
            f"Run it with {old_world_size} ranks, or call run.restore(..., elastic=True)"
        )
    try:
        stages, current = resize_stages(state, rank, world_size)
    except StateError as error:
        raise StateError(
            f"restore: cannot resume step {state.step} of {old_world_size} ranks "
            f"with {world_size}: {error}"
        ) from error
    # Only one rank prints this. If the job has grown, it is the first new rank, because only new
    # ranks reseed their generators. Otherwise it is the last rank.
    if rank == min(old_world_size, world_size - 1):
        names = ", ".join(sorted(stages[current].reseed))
        seeds = f" New random seeds for ranks from {old_world_size} on: {names}" if names else ""
        print(
            f"keepstep: Resuming step {state.step} of {old_world_size} ranks with {world_size} "
            f"ranks.{seeds}",
            file=sys.stderr,
            flush=True,
        )
    return stages, current


def resize_stages(state: RestoredState, rank: int, world_size: int) -> tuple[list[SavedStage], int]:
    """Return the result of ``unpack_rank_stages`` for a state that another number of ranks saved.

    Raises StateError.
    """
    assert state.ranks is not None
    # Reading all old ranks would be slow. The sample is chosen from their checksums, so that any
    # value that differs between old ranks also differs within the sample.
    sample = OldRankSample(state.ranks.summaries(), rank, world_size)
    tree_by_old_rank: dict[int, Any] = {}
    # Read the first 3, 9, 21, ... ranks of the sample, so that ``_adapt_stage`` can refuse a state
    # that differs on all ranks before we have read them all. Only the last round's result is used.
    while len(tree_by_old_rank) < len(sample.ranks):
        tree_by_old_rank = state.ranks.trees(sample.ranks[: 3 + 2 * len(tree_by_old_rank)])
        unpacked = [
            unpack_stages(state.step, state.shared, tree) for tree in tree_by_old_rank.values()
        ]
        # Regroup the states from "all stages of one old rank" to "one stage of all old ranks".
        stages_per_rank, saving_stage_indices = zip(*unpacked, strict=True)
        stages = [
            _adapt_stage(
                dict(zip(tree_by_old_rank, same_stage, strict=True)), len(state.ranks), rank
            )
            for same_stage in zip(*stages_per_rank, strict=True)
        ]
    # Add the shards of the old ranks outside the sample.
    sample.add_missing_pieces(
        [stage.rank_local.parts for stage in stages], tree_by_old_rank, state.ranks.holder
    )
    return stages, saving_stage_indices[0]


def _adapt_stage(by_old_rank: dict[int, SavedStage], old_world_size: int, rank: int) -> SavedStage:
    """Build one stage's state for the new ``rank`` from what the old ranks have saved."""
    stage = by_old_rank[rank % old_world_size]
    local_states = {old_rank: saved.rank_local for old_rank, saved in by_old_rank.items()}
    rank_local, reseed = adapt_local_state(local_states, old_world_size, rank, stage.generators)
    return replace(stage, rank_local=replace(rank_local, elastic=True), reseed=reseed)
