"""Counts the bundles that a user sends against their limit of stored bytes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from orchestrator.adapters.db.repositories.user_usage import SqlStoredBytes
from orchestrator.core.access.user_limits import UserLimits
from orchestrator.errors import RefusedError
from orchestrator.principal import Principal


class StorageQuota:
    """Enforces a user's limit of stored bytes.

    An item is the sha256 of a bundle.

    Sizes are in bytes. Methods raise Unavailable. Check, store and record in one call to a thread.
    Otherwise a client could skip the record by disconnecting.
    """

    def __init__(self, store: SqlStoredBytes, limits: UserLimits, principal: Principal) -> None:
        self._store = store
        self._limits = limits
        self._user = principal.user
        self._is_limited = not principal.is_admin

    @contextmanager
    def storing(self, item: str, size: int) -> Iterator[None]:
        """Count an item that the block stores, and let its sender use it.

        Raises RefusedError ``storage_limit``.
        """
        if self._is_limited and not self._store.is_counted(self._user, item):
            total_bytes = self._store.total(self._user) + size
            problem = self._limits.explain_full_storage(self._user, total_bytes)
            if problem:
                raise RefusedError("storage_limit", problem)
        yield
        if self._is_limited:  # admins may use all items
            self._store.set(self._user, item, size)
