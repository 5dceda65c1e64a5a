"""Counts the bundles and uploads that a user sends against their limit of stored bytes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from orchestrator.adapters.db.repositories.user_usage import SqlStoredBytes
from orchestrator.core.access.user_limits import UserLimits
from orchestrator.errors import RefusedError
from orchestrator.principal import Principal


class StorageQuota:
    """Enforces a user's limit of stored bytes.

    An item is the sha256 of a bundle or the id of an upload.

    Sizes are in bytes. Methods raise Unavailable. Check, store and record in one call to a thread.
    Otherwise a client could skip the record by disconnecting.
    """

    def __init__(self, store: SqlStoredBytes, limits: UserLimits, principal: Principal) -> None:
        self._store = store
        self._limits = limits
        self._user = principal.user
        self._is_limited = not principal.is_admin

    def require_capacity(self, item: str, size: int) -> None:
        """Raise RefusedError ``storage_limit`` unless an item may grow to ``size``."""
        if self._is_limited:
            self._require_growth(size - self._store.of_item(self._user, item))

    def record_manifest(self, upload_id: str, size: int, stored_bytes: int) -> None:
        """Add the ``size`` of an upload's manifest to what the user has sent for that upload.

        A part that came twice was counted twice. So also cap the count at ``stored_bytes``, the
        upload's real size in storage.
        """
        if self._is_limited:
            sent_bytes = self._store.of_item(self._user, upload_id) + size
            self._store.set(self._user, upload_id, min(sent_bytes, stored_bytes))

    @contextmanager
    def storing(self, item: str, size: int) -> Iterator[None]:
        """Count a whole item that the block stores. Raises like ``require_capacity``."""
        self.require_capacity(item, size)
        yield
        if self._is_limited:
            self._store.set(self._user, item, size)

    @contextmanager
    def adding(self, item: str, size: int) -> Iterator[None]:
        """Count a part that the block adds to an item. Raises like ``require_capacity``."""
        if self._is_limited:
            self._require_growth(size)
        yield
        if self._is_limited:
            self._store.add(self._user, item, size)

    def _require_growth(self, growth: int) -> None:
        if growth <= 0:
            return
        problem = self._limits.explain_full_storage(
            self._user, self._store.total(self._user) + growth
        )
        if problem:
            raise RefusedError("storage_limit", problem)
