"""Keeps a coordinator's state in Ray's key-value store, for its successor.

That store lives as long as the head, on which coordinators run. Using it needs Ray's token, so a
job with a Unix user cannot forge a state.
"""

import asyncio
import logging
import pickle
from collections.abc import Awaitable, Callable
from typing import Any

from ray.exceptions import RayError
from ray.experimental.internal_kv import internal_kv_get_gcs_client

from workers.policy.model.group import SavedGroup

_log = logging.getLogger(__name__)

RETRY_S = 1.0
_NAMESPACE = b"keepstep_groups"


class StateStore:
    """The saved states of the group ``key``.

    Each term has its own entry, so a late write of a dead coordinator overwrites nothing of its
    successor's. ``load`` and ``save`` wait for as long as Ray does not answer.
    """

    def __init__(self, key: str) -> None:
        self._prefix = f"{key}/".encode()
        self._client: Any = internal_kv_get_gcs_client()

    async def load(self) -> SavedGroup | None:
        """Return the state of the highest term, or None if no coordinator has saved one."""
        names = await _retry(lambda: self._client.async_internal_kv_keys(self._prefix, _NAMESPACE))
        if not names:
            return None
        newest = max(names, key=lambda name: int(name.removeprefix(self._prefix)))
        data = await _retry(lambda: self._client.async_internal_kv_get(newest, _NAMESPACE))
        state: SavedGroup = pickle.loads(data)
        return state

    async def save(self, state: SavedGroup) -> None:
        name = self._prefix + str(state.term).encode()
        data = pickle.dumps(state)
        overwrite = True
        await _retry(lambda: self._client.async_internal_kv_put(name, data, overwrite, _NAMESPACE))

    def delete(self) -> None:
        """Delete all states. The coordinator must have ended for good. Raises Ray's errors."""
        by_prefix = True
        self._client.internal_kv_del(self._prefix, by_prefix, _NAMESPACE)


async def _retry[T](call: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await call()
        except RayError as error:
            _log.warning("Ray's key-value store failed; trying again: %r", error)
            await asyncio.sleep(RETRY_S)
