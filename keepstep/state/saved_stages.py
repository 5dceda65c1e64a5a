"""How a snapshot holds the stages of its job. PURE.

The current stage fills both trees as if it were the only one. The others are listed under the key
STAGES, in each tree.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_arrays import load_tree
from keepstep.state.stage_keys import StageKey

STAGES = "keepstep:stages"
REPLICA = "keepstep:replica"  # see ``RankLocalState.has_own_replica``
# The last field of a key is attached state, because release 0.2 reads no longer keys.
HYPERPARAMETERS = "hyperparameters"
# Attached to the state of ``start_from`` until its stage saves its own: see ``RestoreConfig``.
SOURCE_FOLDERS = "source_folders"


@dataclass(frozen=True)
class SavedStage:
    """The state of a stage after its own step ``steps``.

    ``generators`` names the parts that are random generators.
    """

    key: StageKey
    steps: int
    generators: list[str]
    shared: Any
    own: RankLocalState
    finished: bool = False  # the script went on to another stage after this step
    # Random generators that need a new seed, because this rank is new; not saved.
    reseed: tuple[str, ...] = ()

    def split(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return its trees as they are saved: (shared, own)."""
        return (
            ({}, self.own.tree() | {REPLICA: self.shared})
            if self.own.has_own_replica
            else (self.shared, self.own.tree())
        )

    def loaded(self, parts: bool = True) -> SavedStage:
        """Return it with its saved arrays read, if need be except for those of the ``parts``.

        Raises StateUnavailable.
        """
        own = RankLocalState(
            **load_tree(vars(self.own) | {"parts": {}})
            | {"parts": load_tree(self.own.parts) if parts else self.own.parts}
        )
        return replace(self, shared=load_tree(self.shared) if parts else self.shared, own=own)


def pack_stages(
    stages: Sequence[SavedStage], current: int
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the two trees of a snapshot: (state that is equal on all ranks, state of
    this rank).
    """
    shared, own = stages[current].split()
    if len(stages) > 1:
        shared = shared | {
            STAGES: [None if i == current else stage.split()[0] for i, stage in enumerate(stages)]
        }
    rows = [
        (
            [*vars(stage.key).values()][:-1],
            stage.steps,
            stage.generators,
            stage.finished,
            None if i == current else stage.split()[1],
        )
        for i, stage in enumerate(stages)
    ]
    return shared, own | {STAGES: rows}


def unpack_stages(
    step: int, shared: dict[str, Any], own: dict[str, Any]
) -> tuple[list[SavedStage], int]:
    """Return the arguments of ``pack_stages`` for the snapshot of the job's ``step``."""
    shared = dict(shared)
    own = dict(own)
    # Written before jobs had stages.
    rows = own.pop(STAGES, None) or [([""], step, [], False, None)]
    others = shared.pop(STAGES, [None])
    stages = [
        SavedStage(
            StageKey(*key),
            steps,
            generators,
            *_join(its_shared if its_own else shared, its_own or own),
            finished,
        )
        for (key, steps, generators, finished, its_own), its_shared in zip(
            rows, others, strict=True
        )
    ]
    return list(map(_complete_key, stages)), others.index(None)


def _join(shared: Any, own: dict[str, Any]) -> tuple[Any, RankLocalState]:
    """Undo ``SavedStage.split``."""
    own = dict(own)
    return own.pop(REPLICA, shared), RankLocalState.from_tree(own)


def _complete_key(stage: SavedStage) -> SavedStage:
    return replace(
        stage,
        key=replace(stage.key, hyperparameters=str(stage.own.attached.get(HYPERPARAMETERS, ""))),
    )


def list_local_states(own: dict[str, Any]) -> list[tuple[list[str], RankLocalState]]:
    """Return (generators, own state) of each stage, without the shared tree."""
    stages, _ = unpack_stages(0, {STAGES: [None] * len(own.get(STAGES) or [None])}, own)
    return [(stage.generators, stage.own) for stage in stages]
