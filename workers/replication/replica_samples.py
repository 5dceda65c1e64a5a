"""Digests what the sketches have sampled of each rank's replica.

A sketch has small samples of a rank's arrays at two steps, to verify a resume. With their digests,
the replicas in ordinary snapshots can be compared, at no cost to training.

A replica is a rank's copy of the state that should be equal on all ranks.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator
from pathlib import Path

from keepstep.protocol.replicas import (
    EARLY_STEPS,
    ArrayDigests,
    DigestOccasion,
    RankDigests,
    ReplicaDigest,
    digest_bytes,
    group_ranks,
)
from keepstep.protocol.sanitizing import sanitize
from keepstep.protocol.verification import read_sketches
from keepstep.snapshot.formats.slots import (
    SLOTS,
    copy_path,
    map_slot,
    read_header,
    slot_path,
    view_slot,
)
from keepstep.state.tree import StateError
from keepstep.verification.sketch import split_sample

MAX_ROWS = 256  # of a sample


class ReplicaSamples:
    """The digests of the samples of a node's ranks.

    ``arrays``: by (rank, step). Create it while no rank runs.
    """

    def __init__(self, shm: Path, ranks: Iterable[int]) -> None:
        """Read the sketches of ``ranks``, and digest their samples.

        ``arrays`` gets a digest for each array, which shows where replicas differ. ``digests`` gets
        one for each replica as a whole, which shows whether they differ.
        """
        self.arrays: dict[tuple[int, int], ArrayDigests] = {}
        digests = []
        for rank in ranks:
            # The job's code can write anything into these files, so skip a rank with invalid ones.
            with contextlib.suppress(OSError, StateError, ValueError, TypeError, RecursionError):
                for (generation, step), arrays in dict(_digest_samples(shm, rank)).items():
                    self.arrays[rank, step] = arrays
                    digests.append((_digest_replica(generation, step, arrays), rank))
        self.digests: RankDigests = group_ranks(digests)


def _digest_replica(generation: int, step: int, arrays: ArrayDigests) -> ReplicaDigest:
    """Combine the digests of a rank's sampled arrays into one for its replica.

    Two such digests are comparable only if they cover the same paths.
    """
    value = digest_bytes(json.dumps(arrays).encode())
    paths_digest = digest_bytes(json.dumps(list(arrays)).encode())
    occasion = DigestOccasion.FIRST_STEPS if step <= EARLY_STEPS[0] else DigestOccasion.TRAINING
    return ReplicaDigest(generation, step, value, occasion, fingerprinted=paths_digest)


def _digest_samples(shm: Path, rank: int) -> Iterator[tuple[tuple[int, int], ArrayDigests]]:
    """Yield the (generation, step) of each sampled snapshot of a rank, with digests by path.

    It digests only the arrays that the snapshot treats as equal on all ranks.
    """
    for sketch in read_sketches(shm, rank).values():
        unread = sketch.body
        header = sketch.header
        for step in (header.base_step, header.step):  # the body has a sample of each, in turn
            # Each row of a sample has an array's path first, and its sampled values last.
            rows, unread = split_sample(unread)
            description = _read_shared_description(shm, rank, header.generation, step)
            # The description is JSON that lists the arrays that are equal on all ranks, each as
            # "shared/<path>". Search it as text, because parsing it is too slow.
            digests = {
                path: digest_bytes(values)
                for path, *_, values in rows[:MAX_ROWS]
                if json.dumps(f"shared/{path}").encode() in description
            }
            if digests:
                # The job has written these paths, so limit their size.
                safe_digests, _ = sanitize(ArrayDigests, digests, "the sketch")
                yield (header.generation, step), safe_digests


def _read_shared_description(shm: Path, rank: int, generation: int, step: int) -> bytes:
    """Return the JSON that lists a snapshot's shared arrays.

    Empty if the snapshot is missing or the job has one rank.
    """
    slots = [slot_path(shm, rank, slot) for slot in range(SLOTS)]
    for path in (*slots, copy_path(shm, rank, step)):
        header = read_header(path)
        if (
            header
            and header.complete
            and header.world_size > 1
            and (header.generation, header.step) == (generation, step)
        ):
            with map_slot(path, header) as data:
                return bytes(view_slot(header, data).shared.text)
    return b""
