"""The table of roles, for strategies whose ranks do different work.

A rank either trains or serves. A serving rank works for the training ones: it reports no steps,
saves no state, and never ends on its own. The world size, and all rules about steps, snapshots and
success, count only the training ranks.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class RankRole:
    serves: bool = False
    holds_state: bool = False  # a serving rank that has the variables


ROLES = {
    "chief": RankRole(),
    "worker": RankRole(serves=True),
    "ps": RankRole(serves=True, holds_state=True),
}


def is_serving_role(role: str | None) -> bool:
    """Return whether a rank with this role serves. Ranks without a role train."""
    return role is not None and ROLES[role].serves
