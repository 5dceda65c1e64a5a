"""The files with which replicas are compared.

A replica is one rank's copy of the state that all ranks share. A rank keeps its newest digests in
one small file. Those of its single arrays are read only after a difference.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from keepstep.protocol.node_files import NodeFiles, read_rank_json, write_atomically
from keepstep.protocol.sanitizing import ValueLimits
from keepstep.system.xxh3 import Xxh3

# Replicas are compared at these steps of each stage. Local SGD cannot average at both, because they
# have no common divisor.
EARLY_STEPS = (3, 10)
KEPT_DIGESTS = 4  # two of the first steps, a pinned step, and the last one
ArrayDigests = dict[Annotated[str, ValueLimits(300)], int]  # by path, in the order of the state


@dataclass(frozen=True)
class ReplicaDigest:
    generation: int
    step: int
    value: int
    fingerprinted: int = 0  # arrays digested on a device; values compare only if this is equal


RankDigests = tuple[tuple[ReplicaDigest, tuple[int, ...]], ...]  # each digest with its ranks


def digest_bytes(data: Any) -> int:
    return Xxh3(data).intdigest() >> 11  # keep the 53 bits that JSON carries exactly


def group_ranks(pairs: Iterable[tuple[ReplicaDigest, int]]) -> RankDigests:
    """Group (digest, rank) pairs into each distinct digest with its ranks."""
    ranks_by_digest: dict[ReplicaDigest, tuple[int, ...]] = {}
    for digest, rank in pairs:
        ranks_by_digest[digest] = (*ranks_by_digest.get(digest, ()), rank)
    return tuple(ranks_by_digest.items())


def read_digests(shm: Path, rank: int) -> tuple[ReplicaDigest, ...]:
    """Return a rank's digests, oldest first."""
    try:
        return tuple(
            read_rank_json(
                NodeFiles(shm).replica_digests(rank),
                Annotated[list[ReplicaDigest], ValueLimits(KEPT_DIGESTS)],
            )
        )
    except (OSError, ValueError):
        return ()


def read_array_digests(shm: Path, rank: int, step: int) -> ArrayDigests:
    try:
        return dict(read_rank_json(NodeFiles(shm).array_digests(rank, step), ArrayDigests))
    except (OSError, ValueError):
        return {}


def publish_digest(shm: Path, rank: int, digest: ReplicaDigest, arrays: ArrayDigests) -> None:
    """Add a rank's digest, with the digests of its single ``arrays`` in a file of their own.

    It replaces an earlier digest of the same step. Only the newest ``KEPT_DIGESTS`` stay. Raises
    OSError.
    """
    files = NodeFiles(shm)
    digests = [*(old for old in read_digests(shm, rank) if old.step != digest.step), digest]
    for old in digests[:-KEPT_DIGESTS]:
        files.array_digests(rank, old.step).unlink(missing_ok=True)
    write_atomically(files.array_digests(rank, digest.step), json.dumps(arrays).encode())
    write_atomically(
        files.replica_digests(rank), json.dumps(digests[-KEPT_DIGESTS:], default=vars).encode()
    )
