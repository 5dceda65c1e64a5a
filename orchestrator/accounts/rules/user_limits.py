"""How much of the server one user may occupy. Admins have no limits. PURE.

A limit only refuses new work. It never stops a job or deletes data.
"""

from __future__ import annotations

from dataclasses import dataclass

GB = 10**9


@dataclass(frozen=True)
class UserLimits:
    """How much of the server one user may occupy.

    ``connections``: requests and streams that the server answers at a time.
    """

    connections: int = 100
    waiting_jobs: int = 5000
    storage_gb: float = 10_000

    def explain_full_queue(self, user: str, waiting: int) -> str | None:
        """Return why a user with ``waiting`` jobs cannot queue another; None if they can."""
        if waiting < self.waiting_jobs:
            return None
        return (
            f"user {user} would have {waiting + 1} waiting jobs, "
            f"and the limit is {self.waiting_jobs}. "
            "Wait, cancel some jobs, or ask an admin to raise the setting user_waiting_jobs"
        )

    def explain_full_storage(self, user: str, total_bytes: float) -> str | None:
        """Return why a user cannot store that much; None if they can."""
        if total_bytes <= self.storage_gb * GB:
            return None
        return (
            f"user {user} has {total_bytes / GB:g} GB of checkpoints, "
            f"and the limit is {self.storage_gb:g} GB. "
            "Delete old jobs, or ask an admin to raise the setting user_storage_gb"
        )
