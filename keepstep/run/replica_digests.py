"""Publishes digests of this rank's replica: its copy of the state that all ranks should share.

The coordinator compares them, so no rank waits for another.

``shared`` is the replicated state, and ``rank_local`` the rest. ``rank_local.has_own_replica``
makes a snapshot hold this rank's whole replica, instead of only its share of the node's copy.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.frameworks.base import FrameworkAdapter
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.rank_config import RankConfig
from keepstep.protocol.verification import (
    EARLY_STEPS,
    ReplicaDigest,
    digest_bytes,
    publish_digest,
)
from keepstep.run.training import Training
from keepstep.snapshot.writing.fingerprints import digest_on_host, fingerprint_tensors
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import CAPTURE_ERRORS, describe_leaf, flatten_tree, is_torch_tensor

OTHER_VALUES = "the values beside the arrays, such as the learning rate"
# A comparison never ends training; the next snapshot reports these.
_UNREADABLE = (*CAPTURE_ERRORS, PatchMismatch, RuntimeError, OSError)


class ReplicaDigester:
    """Publishes the digests of this rank's replica during one stage.

    A replica is a rank's copy of the state that should be equal on all ranks.
    """

    def __init__(self, config: RankConfig, framework: FrameworkAdapter, training: Training) -> None:
        self._shm = config.shm
        self._place = config.position
        self._framework = framework
        self._training = training
        self._is_separate = False
        self._has_replica = self._place.world_size > 1
        self._last_digest: ReplicaDigest | None = None

    def resume(self, rank_local: RankLocalState) -> None:
        """Keep the replicas separate if the restored snapshot holds this rank's whole replica."""
        if rank_local.has_own_replica:
            self._is_separate = True
            self._has_replica = False

    def step_finished(self, metrics: Mapping[str, Any]) -> None:
        """Publish a digest at the early steps of a stage."""
        if self._has_replica and self._training.steps in EARLY_STEPS:
            self._capture_and_publish()

    def mark_snapshot(self, shared: dict[str, Any], rank_local: RankLocalState) -> None:
        """Mark a snapshot to hold this rank's whole replica, if the replicas are separate.

        ``shared`` and ``rank_local`` are its replicated and its rank-local state. The framework's
        adapter sets that mark too, if it knows that the replicas differ on purpose.
        """
        has_peers = self._place.world_size > 1
        if self._is_separate and has_peers:
            rank_local.has_own_replica = True
        self._has_replica = has_peers and any(shared.values()) and not rank_local.has_own_replica

    def check_snapshot(self, shared: dict[str, Any], may_be_stored: bool) -> None:
        """Publish a digest if a snapshot may become a checkpoint, before that is complete."""
        if self._has_replica and may_be_stored:
            with contextlib.suppress(*_UNREADABLE):
                self._digest_and_publish(shared)

    def check_last_step(self) -> None:
        """Publish a digest for the snapshot of the last finished step, if it has none yet.

        The digest is taken from the live state. So skip it if that may no longer equal the
        snapshot: the next step has begun, or the script has edited the weights.
        """
        training = self._training
        is_published = self._last_digest and self._last_digest.step == training.job_steps
        if self._has_replica and not is_published:
            with contextlib.suppress(*_UNREADABLE):
                if not (training.next_step_has_begun() or training.weights.changed_since_step()):
                    self._capture_and_publish()

    def _capture_and_publish(self) -> None:
        with contextlib.suppress(*_UNREADABLE):
            shared, rank_local = self._framework.capture(self._training.parts)
            if not rank_local.has_own_replica:
                self._digest_and_publish(shared)

    def _digest_and_publish(self, shared: dict[str, Any]) -> None:
        # ``leaves`` are the arrays. The skeleton is the rest of the tree, with its plain values.
        skeleton, leaves = flatten_tree(shared)
        if not (leaves and self._shm):
            return
        arrays, fingerprinted = digest_arrays(
            [(path.removeprefix("/"), array) for path, array in leaves]
        )
        arrays[OTHER_VALUES] = digest_bytes(json.dumps(skeleton).encode())
        value = digest_bytes(json.dumps(arrays).encode())
        self._last_digest = ReplicaDigest(
            self._place.generation, self._training.job_steps, value, fingerprinted
        )
        publish_digest(self._shm, self._place.rank, self._last_digest, arrays)


def digest_arrays(leaves: Sequence[tuple[str, Any]]) -> tuple[dict[str, int], int]:
    """Return (a digest by path, how many were taken on a device).

    Raises StateError for an array that no snapshot can hold.
    """
    nonempty = [(path, array) for path, array in leaves if describe_leaf(path, array).size]
    # Reduce a tensor on a device to a small fingerprint there, instead of copying it to the host.
    on_devices = {
        index: array
        for index, (_, array) in enumerate(nonempty)
        if is_torch_tensor(array) and not array.is_cpu
    }
    fingerprints = fingerprint_tensors(on_devices)
    digests = {
        path: fingerprints[index] if index in fingerprints else digest_on_host(array)
        for index, (path, array) in enumerate(nonempty)
    }
    return digests, len(fingerprints)
