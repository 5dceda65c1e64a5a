"""The files with which a resume is verified, and replicas are compared.

A sketch describes the step after a snapshot, and a verdict says how its repetition compares. A
sketch file is [size and checksum][header as JSON][newline][body]. Agents read only the header.

A replica is one rank's copy of the state that all ranks share. A rank keeps its newest digests in
one small file. Those of its single arrays are read only after a difference.
"""

from __future__ import annotations

import contextlib
import json
import os
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any

from keepstep.protocol.node_files import NodeFiles, read_rank_file, read_rank_json, write_atomically
from keepstep.protocol.sanitizing import ValueLimits, parse_json, sanitize
from keepstep.system.compat import StrEnum
from keepstep.system.xxh3 import Xxh3

# A rank keeps sketches for the three snapshots that it may hold, for the one that it is taking, and
# for its newest checkpoint.
RANK_SLOTS = 5
DELIVERED_SLOT = RANK_SLOTS  # an agent fills it from storage or from another node
MAX_DETAIL = 600  # characters
OTHER_SIZE = "The number of ranks has changed, so no step can have the same result"
_PREFIX = struct.Struct("<IQ")


class Verification(StrEnum):
    """How a repeated step compares with its first run."""

    EXACT = "exact"
    CLOSE = "close"  # within rounding
    UNVERIFIED = "unverified"
    DIFFERS = "differs"

    @property
    def has_passed(self) -> bool:
        return self in (Verification.EXACT, Verification.CLOSE)


class DifferenceCause(StrEnum):
    """What a sample can show about why a step differs. Each may be an effect of an earlier one."""

    DATA_LENGTH = "data_length"
    OPTIMIZER = "optimizer"
    RATE = "rate"
    MODE = "mode"
    GENERATOR = "generator"
    BATCH = "batch"


@dataclass(frozen=True)
class Explanation:
    """The first cause whose evidence differs, and those whose evidence is equal."""

    cause: DifferenceCause | None = None
    ruled_out: Annotated[tuple[DifferenceCause, ...], ValueLimits(len(DifferenceCause))] = ()


@dataclass(frozen=True)
class StepVerdict:
    """The result of verifying the resume of ``generation``.

    ``step``: the job's step that was compared; None if there was none.

    ``detail`` is a sentence without its period. It says what was compared, which part differs
    first, or why there is no answer.
    """

    generation: int
    verification: Verification
    step: int | None
    detail: Annotated[str, ValueLimits(MAX_DETAIL)]
    explanation: Explanation = Explanation()


@dataclass(frozen=True)
class SketchHeader:
    """Describes the sketch of ``step``, the first one that changed the weights after the snapshot
    of ``base_step``.
    """

    base_step: int
    step: int
    generation: int  # that took this snapshot
    world_size: int
    step_seconds: float
    # This rank's newest comparison in this job and stage; UNVERIFIED replaces no other.
    last_verification: Verification | None
    is_required: bool = False  # the stage may need a repeated step to get its state back


@dataclass(frozen=True)
class SketchFile:
    """A sketch with its header, as it is stored."""

    header: SketchHeader
    body: bytes

    def pack(self) -> bytes:
        content = json.dumps(vars(self.header)).encode() + b"\n" + self.body
        return _PREFIX.pack(len(content), Xxh3(content).intdigest()) + content


def parse_sketch(data: bytes) -> SketchFile | None:
    """Parse a sketch file. Return None for anything but a whole sketch."""
    try:
        size, checksum = _PREFIX.unpack_from(data)
        content = data[_PREFIX.size : _PREFIX.size + size]
        if Xxh3(content).intdigest() != checksum:
            return None
        header_json, _, body = content.partition(b"\n")
        # ``sanitize`` leaves out invalid parts of the header, and raises ValueError if nothing is
        # left.
        header, _problems = sanitize(
            SketchHeader, parse_json(header_json, "the sketch"), "the sketch"
        )
        return SketchFile(header, body)
    except (struct.error, ValueError):
        return None


def read_sketch(shm: Path, rank: int, slot: int) -> SketchFile | None:
    try:
        return parse_sketch(read_rank_file(NodeFiles(shm).sketch(rank, slot)))
    except OSError:
        return None


def read_sketches(shm: Path, rank: int) -> dict[int, SketchFile]:
    """Return a rank's sketches on this node by ``base_step``.

    Of two for one step, that of the later generation counts.
    """
    sketches = filter(None, (read_sketch(shm, rank, slot) for slot in range(DELIVERED_SLOT + 1)))
    return {
        sketch.header.base_step: sketch
        for sketch in sorted(sketches, key=lambda sketch: sketch.header.generation)
    }


@lru_cache(maxsize=RANK_SLOTS)  # building a path takes longer than the write
def _sketch_name(shm: Path, rank: int, slot: int) -> bytes:
    return os.fsencode(NodeFiles(shm).sketch(rank, slot))


def write_sketch(shm: Path, rank: int, slot: int, sketch: SketchFile) -> None:
    """Overwrite a slot. Raises OSError."""
    file = os.open(
        _sketch_name(shm, rank, slot),
        os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK,
        0o666,
    )
    try:
        os.pwrite(file, sketch.pack(), 0)
    finally:
        os.close(file)


def write_verdict(shm: Path, rank: int, verdict: StepVerdict) -> None:
    with contextlib.suppress(OSError):  # then the coordinator reports that there is none
        write_atomically(
            NodeFiles(shm).verification(rank), json.dumps(verdict, default=vars).encode()
        )


def read_verdict(shm: Path, rank: int, generation: int) -> StepVerdict | None:
    """Return the rank's verdict, or None until it has one. It gives at most one per generation."""
    try:
        verdict: StepVerdict = read_rank_json(NodeFiles(shm).verification(rank), StepVerdict)
    except (OSError, ValueError):
        return None
    return verdict if verdict.generation == generation else None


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
