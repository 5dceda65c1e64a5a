"""Asks the nodes on other machines to prove that they share the server's storage.

The server writes a file with a random name, the nonce, and the node must find it and write a reply.
``workers.health.storage_proof`` has both sides.

A node's "occasion" is a value that changes when it needs a new proof, such as after a change of its
mount. A "miss" is a proof that did not pass.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial

from orchestrator.adapters.storage.location_check import MARKERS_FOLDER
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
    """One node's newest proof, and the call for its next one."""

    proof: StorageProof = field(default_factory=StorageProof)
    occasion: Hashable = None  # of the last call; another one asks for a new proof
    call: Future[StorageProof] | None = None
    misses: int = 0  # proofs in a row that did not pass
    ended_at: float = 0.0  # monotonic

    def collect(self) -> None:
        if self.call is not None and self.call.done():
            self.proof = self.call.result()
            self.call = None
            self.ended_at = time.monotonic()
            self.misses = 0 if self.proof.status is CheckStatus.PASSED else self.misses + 1

    def is_due(self, occasion: Hashable, delays_s: Sequence[float]) -> bool:
        """Return whether to ask the node: at first, on a new occasion, or again after a miss."""
        if self.call is not None:
            return False
        if self.proof.status is None or occasion != self.occasion:
            return True
        if self.misses == 0:
            return False
        delay_s = delays_s[min(self.misses, len(delays_s)) - 1]
        return time.monotonic() - self.ended_at >= delay_s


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
        self._states: dict[str, _ProofState] = {}
        # Failed proofs count only if nodes are expected to have access. Nodes may lack a login for
        # a bucket on purpose, because jobs can bring their own. So there this is False until a node
        # passes.
        self._nodes_have_access = is_built_in or local_path(url) is not None

    def proofs(
        self, nodes: Sequence[Node], occasions: Mapping[str, Hashable]
    ) -> dict[str, StorageProof]:
        """Return the newest proof of each node on another machine, by id, without waiting.

        Start the proofs that are due, such as when a node's value in ``occasions`` has changed.
        """
        remote = self._find_remote_nodes(nodes)
        self._states = {node.id: self._states.get(node.id) or _ProofState() for node in remote}
        for node in remote:
            state = self._states[node.id]
            state.collect()
            # One worker that passes shows that nodes have their own login. From then on, failures
            # count.
            if node.cpus > 0 and state.proof.status is CheckStatus.PASSED:
                self._nodes_have_access = True
        self._start_due_proofs(occasions)
        # Refusals come sooner than passes. So wait for a first batch of answers before we conclude
        # that no node has access.
        answered = [state for state in self._states.values() if state.proof.status is not None]
        is_early = len(answered) < min(AT_ONCE, len(remote))
        return {
            node_id: self._excuse_missing_credentials(state.proof, is_early)
            for node_id, state in self._states.items()
        }

    def _find_remote_nodes(self, nodes: Sequence[Node]) -> list[Node]:
        """Return the ready nodes on other machines that need the storage.

        The head counts even without CPUs, because coordinators run there.
        """
        own_addresses = {
            "127.0.0.1",
            "::1",
            *(node.address for node in nodes if node.head and self._is_built_in),
        }
        return [
            node
            for node in nodes
            if node.state is NodeState.READY
            and (node.cpus > 0 or node.head)
            and node.address not in own_addresses
        ]

    def _start_due_proofs(self, occasions: Mapping[str, Hashable]) -> None:
        """Start up to AT_ONCE proofs, first those of the nodes that have waited longest."""
        # While no node has a login for the bucket, failures are expected, so ask seldom.
        delays_s = RETRY_DELAYS_S if self._nodes_have_access else (WITHOUT_LOGIN_S,)
        free_slots = AT_ONCE - sum(state.call is not None for state in self._states.values())
        due = sorted(
            (state.ended_at, node_id)
            for node_id, state in self._states.items()
            if state.is_due(occasions.get(node_id), delays_s)
        )
        for _, node_id in due[:free_slots]:
            state = self._states[node_id]
            state.call = start_thread(self._prove, node_id)
            state.occasion = occasions.get(node_id)
            # Jobs wait for a node's first proof, so its result starts a reconciler pass.
            if state.proof.status is None:
                state.call.add_done_callback(lambda _: self._wake())

    def _excuse_missing_credentials(self, proof: StorageProof, is_early: bool) -> StorageProof:
        """Return the proof, but do not count a failure while no node has access to the bucket.

        ``is_early``: too few nodes have answered to say that none has access, because a refusal
        comes sooner than a proof.
        """
        if proof.status is not CheckStatus.FAILED or self._nodes_have_access:
            return proof
        if is_early:
            return StorageProof()  # no result yet
        message = f"No node has access to {self._url}, so jobs must bring their own credentials."
        return replace(proof, status=CheckStatus.SKIPPED, message=message)

    def _prove(self, node_id: str) -> StorageProof:
        """Challenge one node, and wait for its proof. It is UNKNOWN if the node is not to blame."""
        try:
            why = challenge_node(self._url, partial(self._ask, node_id, self._url))
        except StorageUnusable as error:
            return _make_unknown_proof(f"the server cannot use it ({error})")
        except Exception as error:  # Ray, or a node of another version
            return _make_unknown_proof(str(error))
        if why is None:
            return StorageProof(CheckStatus.PASSED)
        problem = build_not_shared_error(self._url, why)
        return StorageProof(
            CheckStatus.FAILED, _as_sentence(str(problem)), _as_sentence(problem.remedy)
        )


def challenge_node(url: str, ask: Callable[[str], str | None]) -> str | None:
    """Return why a node failed to prove that it shares the storage, or None if it passed.

    ``ask`` sends a nonce to the node, and returns the node's problem or None. The node is blamed
    only if the storage works for the server. Otherwise this raises StorageUnusable. It also raises
    what ``ask`` raises.
    """
    why = challenge_peer(url, ask)
    if why is not None:
        # With a full disk, the node has found our file and only failed to write its reply.
        if why.startswith("DISK_FULL"):
            raise StorageUnusable("it is full")
        # Raise instead if the server cannot write there now: the storage is a bare mount point, or
        # an outage began during the challenge.
        require_writable(f"{url.rstrip('/')}/{MARKERS_FOLDER}")
    return why


def _make_unknown_proof(why: str) -> StorageProof:
    message = f"KeepStep could not verify that it shares the storage: {why}."
    return StorageProof(
        CheckStatus.UNKNOWN,
        message,
        "KeepStep tries again. If this lasts, run `keepstep doctor` on the server.",
    )


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."
