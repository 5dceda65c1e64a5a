"""Keeps jobs off nodes that do not share the server's storage. PURE.

Invariants: this is not a cordon, so it moves no job, does not count for the breaker, and ends with
the first proof that passes; a proof without a result changes nothing.

A proof is a test of whether one worker, that is, one Ray node of a machine, sees the server's
storage. ``record.storage_tried`` has the workers whose first proof has ended. A strike is a failure
of a job that counts against the node.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass

from orchestrator.core.nodes.records import NodeChange, NodeReason, NodeRecord, ServerCondition
from orchestrator.core.nodes.suspects import STORAGE_CAUSES
from workers.contract.health import CheckStatus, HealthAction, HealthReport

WORST_FIRST = (
    CheckStatus.FAILED,
    None,
    CheckStatus.UNKNOWN,
    CheckStatus.SKIPPED,
    CheckStatus.PASSED,
)
NOTICED_WITHIN_S = 120.0  # a mount that hangs takes longest


@dataclass(frozen=True)
class StorageProof:
    """Whether a node shares the storage. ``status``: None while its first proof runs."""

    status: CheckStatus | None = None
    message: str = ""
    remedy: str = ""


def proof_trigger(record: NodeRecord | None, report: HealthReport | None) -> Hashable:
    """Return a value that changes when the node needs a new proof of the shared storage.

    That is after a change of its mount, a new strike, or a check.
    """
    last_check = record.last_check if record else None
    return (
        report.storage_mount if report else "",
        # This is the id of the newest incident that gave the node a strike.
        record.incidents_seen if record else 0,
        last_check.at if last_check else None,
    )


def awaits_proof(record: NodeRecord, node_id: str, proofs: Mapping[str, StorageProof]) -> bool:
    """Return whether jobs must wait for this worker's storage proof.

    A new server repeats all proofs, but jobs wait only for a worker's first one.
    """
    return node_id in proofs and node_id not in record.storage_tried


def apply_proofs(change: NodeChange, proofs: Mapping[str, StorageProof]) -> None:
    """Begin or end the machine's conditions STORAGE_NOT_SHARED and STORAGE_UNVERIFIED.

    The worst proof among its workers decides. ``proofs`` is by worker id, and has only the workers
    that need one. A proof's ``status`` is None while the worker's first proof runs.
    """
    worker_proofs = {
        worker.id: proofs[worker.id] for worker in change.record.workers if worker.id in proofs
    }
    # ``found`` has the conditions that the server has set. Without any, and without a proof, there
    # is nothing to begin or to end.
    if not (worker_proofs or change.record.found):
        return
    # A worker stays in this list while a new server repeats its proof, so that jobs need not wait
    # for it again.
    change.set(
        storage_tried=tuple(
            node_id
            for node_id, one in worker_proofs.items()
            if one.status or node_id in change.record.storage_tried
        )
    )
    worst = min(worker_proofs.values(), key=lambda one: WORST_FIRST.index(one.status), default=None)
    is_proof_running = worst is not None and worst.status is None
    if not change.record.reachable or is_proof_running:
        return
    if worst is None or worst.status is CheckStatus.PASSED:
        _clear_storage_missing(change)
        change.set_condition(ServerCondition.STORAGE_UNVERIFIED, None)
    elif worst.status is CheckStatus.FAILED:
        _mark_storage_missing(change, worst)
    elif worst.status is CheckStatus.SKIPPED or not change.record.lacks_storage:
        # Nothing is proven. A skipped proof ends an earlier failure; one without a result does not.
        _clear_storage_missing(change)
        kind = ServerCondition.STORAGE_UNVERIFIED
        change.set_condition(
            kind,
            kind.condition(
                HealthAction.RECORD, "NoResult", worst.message, worst.remedy, change.now
            ),
        )


def _mark_storage_missing(change: NodeChange, proof: StorageProof) -> None:
    """Record that the node does not share the storage, and drop the strikes that this explains."""
    kind = ServerCondition.STORAGE_NOT_SHARED
    record = change.record
    if not record.lacks_storage:
        change.log(NodeReason.CONDITION_BEGAN, f"{kind}: {proof.message}")
        # The mount may have been missing for up to ``NOTICED_WITHIN_S`` before this proof.
        kept = (
            strike
            for strike in record.strikes
            if strike.cause not in STORAGE_CAUSES or change.now - strike.at > NOTICED_WITHIN_S
        )
        change.set(strikes=tuple(kept))
    change.set_condition(
        kind, kind.condition(HealthAction.WARN, kind.value, proof.message, proof.remedy, change.now)
    )
    change.set_condition(ServerCondition.STORAGE_UNVERIFIED, None)
    # A failed storage check says the same, and would outlast the repair.
    change.set_condition(ServerCondition.CHECK_FAILED, None, "storage")


def _clear_storage_missing(change: NodeChange) -> None:
    if change.record.lacks_storage:
        change.log(NodeReason.CONDITION_ENDED, ServerCondition.STORAGE_NOT_SHARED.value)
        change.set_condition(ServerCondition.STORAGE_NOT_SHARED, None)
