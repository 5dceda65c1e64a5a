"""How a node announces its shutdown, and how groups answer. Both use Ray's key-value store.

That store works without server, database and monitors, and a notice there outlasts its node.
Writing needs Ray's token, so a job with a Unix user cannot forge one. A notice names one Ray node
id, so it never applies to the machine's next start.
"""

import uuid
from collections.abc import Iterable
from typing import Any

TIMEOUT_S = 3.0
ENDED = b"ended"
_NODES = b"keepstep_shutdowns"
_GROUPS = b"keepstep_ended_groups"


class ShutdownNotices:
    """Writes and reads shutdown notices and their confirmations in Ray's key-value store.

    ``client``: Ray's GcsClient. All methods raise Ray's errors.
    """

    def __init__(self, client: Any) -> None:
        self._client = client

    def announce(self, node_id: str, left_s: float) -> None:
        """Say how long the node stays, unless a save makes progress.

        Repeat it as time passes: clocks of different machines are never compared.
        """
        self._put(node_id, str(left_s).encode(), _NODES)

    def read(self, node_ids: Iterable[str]) -> dict[str, float]:
        """Return the seconds left for those of the nodes that shut down, or have done so."""
        return {node_id: float(left_s) for node_id, left_s in self._get(node_ids, _NODES).items()}

    def report_progress(self, group_key: str) -> None:
        """Say that a group's final save has made progress. Repeat it for as long as it does."""
        self._put(group_key, uuid.uuid4().bytes, _GROUPS)

    def confirm_end(self, group_key: str) -> None:
        """Say that a group no longer needs its nodes."""
        self._put(group_key, ENDED, _GROUPS)

    def read_answers(self, group_keys: Iterable[str]) -> dict[str, bytes]:
        """Return ENDED, or else a value that changes with each report of progress, by group."""
        return self._get(group_keys, _GROUPS)

    def _put(self, name: str, value: bytes, namespace: bytes) -> None:
        overwrite = True
        self._client.internal_kv_put(name.encode(), value, overwrite, namespace, TIMEOUT_S)

    def _get(self, names: Iterable[str], namespace: bytes) -> dict[str, bytes]:
        keys = [name.encode() for name in names]
        values = self._client.internal_kv_multi_get(keys, namespace, TIMEOUT_S) if keys else {}
        return {key.decode(): value for key, value in values.items()}


def connected_notices() -> ShutdownNotices:
    """Return the notices of the cluster to which this driver or actor is connected."""
    from ray.experimental.internal_kv import internal_kv_get_gcs_client

    return ShutdownNotices(internal_kv_get_gcs_client())
