"""The server's part of a node's check: does the node share the storage?

``workers.health.storage_proof`` has the exchange of two files that proves it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from orchestrator.errors import Unavailable
from orchestrator.nodes.model.node import Node
from orchestrator.nodes.model.records import SHARED_STORAGE_CHECK
from orchestrator.storage.location_check import MARKERS_FOLDER
from workers.contract.health import CheckResult, CheckStatus
from workers.health.storage_proof import FULL, StorageUnusable, challenge_peer, require_writable
from workers.storage.folders import local_path


@dataclass(frozen=True)
class SharedStorageCheck:
    """Checks that nodes on other machines share the storage at ``url``.

    ``ask``: takes a node's id, the URL and a nonce, and returns that node's ``respond``.
    ``is_built_in``: the nodes at the head's address are the server's own processes.
    """

    url: str
    ask: Callable[[str, str, str], str | None]
    is_built_in: bool

    def find_remote_names(self, nodes: Sequence[Node]) -> set[str]:
        """Return the names of the nodes that need this check."""
        own_addresses = {"127.0.0.1", "::1"}
        own_addresses.update(node.address for node in nodes if node.head and self.is_built_in)
        return {node.name for node in nodes if node.address not in own_addresses}

    def run(self, node_id: str) -> CheckResult:
        """Challenge one worker, and wait for it. The check is skipped if it is not to blame."""
        result = partial(CheckResult, SHARED_STORAGE_CHECK)
        try:
            why = challenge_node(self.url, partial(self.ask, node_id, self.url))
        except (StorageUnusable, Unavailable) as error:
            return result(CheckStatus.SKIPPED, f"cannot test {self.url} now: {error}")
        if why is None:
            return result(CheckStatus.PASSED, f"{self.url} is shared with the server")
        # The nodes of a user's own cluster may lack a bucket's login, because jobs can bring one.
        is_required = self.is_built_in or local_path(self.url) is not None
        message = f"The storage {self.url} is not shared with this machine ({why})."
        return result(CheckStatus.FAILED if is_required else CheckStatus.SKIPPED, message)


def challenge_node(url: str, ask: Callable[[str], str | None]) -> str | None:
    """Return why a node failed to prove that it shares the storage, or None if it passed.

    ``ask`` sends a nonce to the node, and returns the node's problem or None. The node is blamed
    only if the storage works for the server. Otherwise this raises StorageUnusable. It also raises
    what ``ask`` raises.
    """
    why = challenge_peer(url, ask)
    if why is not None:
        # With a full disk, the node has found our file and only failed to write its reply.
        if why == FULL:
            raise StorageUnusable(FULL)
        # Raise instead if the server cannot write there now: the storage is a bare mount point, or
        # an outage began during the challenge.
        require_writable(f"{url.rstrip('/')}/{MARKERS_FOLDER}")
    return why
