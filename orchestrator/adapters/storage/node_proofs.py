"""Asks the nodes on other machines to prove that they share the server's storage.

``workers.health.storage_proof`` has the proof.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial

from orchestrator.adapters.storage.location_check import MARKS
from orchestrator.core.model.entities import Node, NodeState
from orchestrator.core.nodes.shared_storage import StorageProof
from workers.contract.health import CheckStatus
from workers.health.storage_proof import (
    StorageUnusable,
    build_not_shared_error,
    challenge_peer,
    require_writable,
)
from workers.storage.folders import local_path
from workers.system.background import start_thread

AT_ONCE = 16  # each takes one of the driver's threads
RETRY_DELAYS_S = (2.0, 5.0, 10.0, 30.0)  # by proofs in a row that did not pass
WITHOUT_LOGIN_S = 600.0  # between proofs, while no node can use the bucket


@dataclass
class _ProofState:
    proof: StorageProof = field(default_factory=StorageProof)
    occasion: Hashable = None
    call: Future[StorageProof] | None = None
    misses: int = 0
    ended_at: float = 0.0  # monotonic

    def collect(self) -> None:
        if self.call is not None and self.call.done():
            self.proof = self.call.result()
            self.call = None
            self.ended_at = time.monotonic()
            self.misses = 0 if self.proof.status is CheckStatus.PASSED else self.misses + 1

    def is_due(self, occasion: Hashable, delays_s: Sequence[float]) -> bool:
        if self.call is not None:
            return False
        if self.proof.status is None or occasion != self.occasion:
            return True
        return (
            self.misses > 0
            and time.monotonic() - self.ended_at >= delays_s[min(self.misses, len(delays_s)) - 1]
        )


class NodeProofs:
    """Asks nodes to prove that they share the storage. Implements ports.StorageProofs.

    ``ask``: takes a node's id, the URL and a nonce, and returns that node's ``respond``.

    ``is_built_in``: the nodes at the head's address are the server's own processes. ``wake`` is
    called after a node's first proof.
    """

    def __init__(
        self,
        url: str,
        ask: Callable[[str, str, str], str | None],
        is_built_in: bool,
        wake: Callable[[], None],
    ) -> None:
        self._url = url
        self._ask = ask
        self._is_built_in = is_built_in
        self._wake = wake
        self._nodes: dict[str, _ProofState] = {}
        # Else jobs may bring the only login for the bucket.
        self._nodes_have_access = is_built_in or local_path(url) is not None

    def proofs(
        self, nodes: Sequence[Node], occasions: Mapping[str, Hashable]
    ) -> dict[str, StorageProof]:
        remote = self._find_remote(nodes)
        self._nodes = {node.id: self._nodes.get(node.id) or _ProofState() for node in remote}
        for node in remote:
            self._nodes[node.id].collect()
            self._nodes_have_access |= (
                node.cpus > 0 and self._nodes[node.id].proof.status is CheckStatus.PASSED
            )
        self._start_due(occasions)
        is_early = sum(one.proof.status is not None for one in self._nodes.values()) < min(
            AT_ONCE, len(remote)
        )
        return {node_id: self._judge(one.proof, is_early) for node_id, one in self._nodes.items()}

    def _find_remote(self, nodes: Sequence[Node]) -> list[Node]:
        """The head counts even without CPUs, because coordinators run there."""
        own = {
            "127.0.0.1",
            "::1",
            *(node.address for node in nodes if node.head and self._is_built_in),
        }
        return [
            node
            for node in nodes
            if node.state is NodeState.READY
            and (node.cpus > 0 or node.head)
            and node.address not in own
        ]

    def _start_due(self, occasions: Mapping[str, Hashable]) -> None:
        delays_s = RETRY_DELAYS_S if self._nodes_have_access else (WITHOUT_LOGIN_S,)
        free_slots = AT_ONCE - sum(one.call is not None for one in self._nodes.values())
        due = sorted(
            (one.ended_at, node_id)
            for node_id, one in self._nodes.items()
            if one.is_due(occasions.get(node_id), delays_s)
        )
        for _, node_id in due[:free_slots]:
            one = self._nodes[node_id]
            one.occasion, one.call = occasions.get(node_id), start_thread(self._prove, node_id)
            if one.proof.status is None:
                one.call.add_done_callback(lambda _: self._wake())

    def _judge(self, proof: StorageProof, is_early: bool) -> StorageProof:
        """``is_early``: too few nodes have answered to say that none has access.

        A refusal comes sooner than a proof.
        """
        if proof.status is CheckStatus.FAILED and not self._nodes_have_access:
            message = (
                f"No node has access to {self._url}, so jobs must bring their own credentials."
            )
            return (
                StorageProof()
                if is_early
                else replace(proof, status=CheckStatus.SKIPPED, message=message)
            )
        return proof

    def _prove(self, node_id: str) -> StorageProof:
        try:
            why = challenge_node(self._url, partial(self._ask, node_id, self._url))
        except StorageUnusable as error:
            return _make_unknown_proof(f"the server cannot use it ({error})")
        except Exception as error:  # Ray, or a node of another version
            return _make_unknown_proof(str(error))
        if why is None:
            return StorageProof(CheckStatus.PASSED)
        problem = build_not_shared_error(self._url, why)
        return StorageProof(CheckStatus.FAILED, _sentence(str(problem)), _sentence(problem.remedy))


def challenge_node(url: str, ask: Callable[[str], str | None]) -> str | None:
    """Like ``challenge_peer``, but blame the node only if the storage works for the server.

    Raises StorageUnusable, and what ``ask`` raises.
    """
    why = challenge_peer(url, ask)
    if why is not None:
        if why.startswith("DISK_FULL"):  # the node has seen our file
            raise StorageUnusable("it is full")
        # Fails on a bare mount point, and if an outage began meanwhile.
        require_writable(f"{url.rstrip('/')}/{MARKS}")
    return why


def _make_unknown_proof(why: str) -> StorageProof:
    message = f"KeepStep could not verify that it shares the storage: {why}."
    return StorageProof(
        CheckStatus.UNKNOWN,
        message,
        "KeepStep tries again. If this lasts, run `keepstep doctor` on the server.",
    )


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."
