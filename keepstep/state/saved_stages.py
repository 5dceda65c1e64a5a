"""How a snapshot holds the stages of its job. PURE.

A *stage* is one of several trainings in a job. A snapshot has two trees: the *shared* one is equal
on all ranks, and the *own* one belongs to this rank. The current stage fills both as if it were the
only one. Under the key STAGES, the own tree has a row for each stage, and the shared tree has each
stage's shared state. Both have None for the state of the current stage.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_arrays import load_tree
from keepstep.state.stage_keys import StageKey

STAGES = "keepstep:stages"
REPLICA = "keepstep:replica"  # see ``RankLocalState.has_own_replica``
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
    rank_local: RankLocalState
    finished: bool = False  # the script went on to another stage after this step
    # Random generators that need a new seed, because this rank is new; not saved.
    reseed: tuple[str, ...] = ()

    def split(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return its trees as they are saved: (shared, own)."""
        if self.rank_local.has_own_replica:
            return {}, self.rank_local.tree() | {REPLICA: self.shared}
        return self.shared, self.rank_local.tree()

    def loaded(self, parts: bool = True) -> SavedStage:
        """Return a copy whose saved arrays are read. Raises StateUnavailable.

        With ``parts=False``, the arrays of the parts stay unread.
        """
        own_fields = load_tree(vars(self.rank_local) | {"parts": {}})
        own_fields["parts"] = load_tree(self.rank_local.parts) if parts else self.rank_local.parts
        shared = load_tree(self.shared) if parts else self.shared
        return replace(self, shared=shared, rank_local=RankLocalState(**own_fields))


def pack_stages(
    stages: Sequence[SavedStage], current: int
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the two trees of a snapshot: (state that is equal on all ranks, state of this rank).

    The stage with the index ``current`` fills both. The others are listed under STAGES.
    """
    shared, own = stages[current].split()
    shared_trees = []
    rows = []
    for index, stage in enumerate(stages):
        stage_shared, stage_own = (None, None) if index == current else stage.split()
        shared_trees.append(stage_shared)
        rows.append((asdict(stage.key), stage.steps, stage.generators, stage.finished, stage_own))
    # For a single stage, the list is just [None], which ``unpack_stages`` assumes if it is missing.
    if len(stages) > 1:
        shared = shared | {STAGES: shared_trees}
    return shared, own | {STAGES: rows}


def unpack_stages(
    step: int, shared: dict[str, Any], own: dict[str, Any]
) -> tuple[list[SavedStage], int]:
    """Undo ``pack_stages`` for the snapshot of the job's ``step``.

    Return the stages, and the index of the current one.
    """
    shared = dict(shared)
    own = dict(own)
    rows = own.pop(STAGES, None) or [({"place": "0.3"}, step, [], False, None)]
    shared_trees = shared.pop(STAGES, [None])
    stages: list[SavedStage] = []
    for row, stage_shared in zip(rows, shared_trees, strict=True):
        key_fields, steps, generators, finished, stage_own = row
        if isinstance(key_fields, dict):
            key = StageKey(**key_fields)
        else:
            key = _read_key_of_0_3(key_fields).after([stage.key for stage in stages])
        if stage_own:
            replicated, rank_local = _join_trees(stage_shared, stage_own)
        else:  # the current stage
            replicated, rank_local = _join_trees(shared, own)
        stages.append(SavedStage(key, steps, generators, replicated, rank_local, finished))
    # The current stage is the one without a listed tree.
    return stages, shared_trees.index(None)


def _join_trees(shared: Any, own: dict[str, Any]) -> tuple[Any, RankLocalState]:
    """Undo ``SavedStage.split``."""
    own = dict(own)
    return own.pop(REPLICA, shared), RankLocalState.from_tree(own)


def _read_key_of_0_3(fields: list[str]) -> StageKey:
    """Return the exact part of a key that release 0.3 has saved. See ``StageCaller.key_in_0_3``."""
    job, name, place, loops, command_and_lines, program, shell = fields[:7]
    if not place:
        return StageKey(name, hyperparameters="0.3", job=job)
    return StageKey(command_and_lines, "0.3", loops, job=job, script="" if shell else program)


def list_local_states(own: dict[str, Any]) -> list[tuple[list[str], RankLocalState]]:
    """Return (generators, own state) of each stage, without the shared tree."""
    stage_count = len(own.get(STAGES) or [None])
    empty_shared = {STAGES: [None] * stage_count}
    stages, _ = unpack_stages(0, empty_shared, own)
    return [(stage.generators, stage.rank_local) for stage in stages]
