"""Projects and their quotas. PURE."""

from __future__ import annotations

from dataclasses import dataclass, field

from orchestrator.core.model.cost_limits import CostLimit
from orchestrator.core.model.node_labels import matches_gpu_type

DEFAULT_PROJECT = "default"  # always exists
ANY_TYPE = "any"  # the quota for all GPU types that have none of their own


@dataclass(frozen=True)
class Project:
    """A project's quota, limits and access settings.

    ``quota``: guaranteed GPUs by type; empty: it has none. ``limit``: most GPUs at a time,
    including borrowed ones.

    ``weight``: its share of idle GPUs among the borrowers. ``paths``: the only folders and buckets
    that its jobs may name; empty: all that are no other project's. ``unix_user``: the account that
    its jobs run as; None: they use ``uid``.
    """

    name: str
    quota: dict[str, int] = field(default_factory=dict)
    limit: int | None = None
    weight: float = 1.0
    paths: tuple[str, ...] = ()
    unix_user: str | None = None
    cost_limit: CostLimit | None = None  # per month
    uid: int | None = None  # None until someone other than an admin may run code in it

    def quota_name(self, gpu_type: str) -> str:
        """Return the key of ``quota`` that a node's GPUs count against: the longest name that
        matches.
        """
        return max(
            (name for name in self.quota if name != ANY_TYPE and matches_gpu_type(name, gpu_type)),
            key=len,
            default=ANY_TYPE,
        )

    def quota_in_words(self) -> str:
        """Return "16 GPUs", or "8 H100 GPUs and 4 other GPUs"."""
        other = "other " if len(self.quota) > 1 else ""
        parts = sorted(
            (name == ANY_TYPE, other if name == ANY_TYPE else f"{name} ", count)
            for name, count in self.quota.items()
        )
        return (
            " and ".join(
                f"{count} {kind}GPU{'' if count == 1 else 's'}" for _, kind, count in parts
            )
            or "none"
        )
