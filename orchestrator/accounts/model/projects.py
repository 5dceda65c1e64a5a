"""Projects and their quotas. PURE."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from orchestrator.costs.model.cost_limits import CostLimit
from orchestrator.nodes.model.labels import matches_gpu_type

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

    ``defaults``: fields for its new jobs, by dotted name. ``sealed_secrets``: each encrypted by
    itself, so that one can change without the key of the others.
    """

    name: str
    quota: dict[str, int] = field(default_factory=dict)
    limit: int | None = None
    weight: float = 1.0
    paths: tuple[str, ...] = ()
    unix_user: str | None = None
    cost_limit: CostLimit | None = None  # per month
    uid: int | None = None  # None until someone other than an admin may run code in it
    defaults: dict[str, Any] = field(default_factory=dict)
    sealed_secrets: dict[str, str] = field(default_factory=dict)

    def quota_name(self, gpu_type: str) -> str:
        """Return the key of ``quota`` that GPUs of this type count against.

        That is the longest name that matches, or else ``ANY_TYPE``.
        """
        matching = [
            name for name in self.quota if name != ANY_TYPE and matches_gpu_type(name, gpu_type)
        ]
        return max(matching, key=len, default=ANY_TYPE)

    def quota_in_words(self) -> str:
        """Return "16 GPUs", or "8 H100 GPUs and 4 other GPUs"."""
        quotas = sorted(
            (f"{name} ", count) for name, count in self.quota.items() if name != ANY_TYPE
        )
        if ANY_TYPE in self.quota:
            quotas.append(("other " if quotas else "", self.quota[ANY_TYPE]))
        parts = [f"{count} {kind}GPU{'' if count == 1 else 's'}" for kind, count in quotas]
        return " and ".join(parts) or "none"
