"""PURE: says which serving ranks matter (see ``keepstep.protocol.roles``).

A serving rank works for the training ones, like a parameter server. If it fails, all ranks restart.
"""

from __future__ import annotations

from keepstep.protocol.roles import ROLES
from workers.contract.messages import RankReport
from workers.policy.model.group import Group


def list_needed_serving_ranks(
    group: Group, ranks: tuple[RankReport, ...]
) -> tuple[RankReport, ...]:
    """Return the serving ranks whose failure would matter.

    ``ranks`` are those that train. Once they have all succeeded, a serving rank no longer matters
    if it has exited with code 0, or if it holds no state.
    """
    has_training_succeeded = bool(ranks) and all(rank.exit_code == 0 for rank in ranks)
    current = (rank for rank in group.serving_ranks if rank.generation == group.generation.number)
    if not has_training_succeeded:
        return tuple(current)
    return tuple(rank for rank in current if rank.exit_code != 0 and _holds_state(rank))


def _holds_state(rank: RankReport) -> bool:
    return rank.role is not None and ROLES[rank.role].holds_state
