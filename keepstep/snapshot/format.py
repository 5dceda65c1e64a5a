"""The format of a checkpoint in storage. PURE.

``<storage>/checkpoints/step-<12 digits>.a<attempt>.g<generation>/`` has ``shared-<node>.safetensors`` (this node's part of the arrays that
all ranks share), ``rank-<r>.safetensors`` (arrays of one rank, if any) and ``manifest.json``, written last and with its own checksum. A
folder without it is not a checkpoint.

Checkpoints sort by attempt, then generation, then step. So a replaced attempt that still writes never supersedes a later one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import xxhash

from keepstep.snapshot.own_state import OwnState
from keepstep.snapshot.tree import StateError, unflatten

FORMAT = 1
FOLDER = "checkpoints"
MANIFEST = "manifest.json"
COMMITTED = "committed"  # file next to the folders, written once after the first manifest
PINNED = "pinned"  # file in a checkpoint's folder that protects it from retention
LARGEST_MANIFEST = 128 << 20  # bytes; parsing needs 20 times as much memory
MOST_RANKS = 1 << 16

_NAME = re.compile(r"step-(\d{12})\.a(\d{1,9})\.g(\d{1,9})")
_FILE = re.compile(r"(shared|rank)-\d{1,9}\.safetensors")
_LARGEST_FILE, _LATEST = 1 << 46, 1 << 37  # bytes; Unix seconds, in the year 6325


class IncompatibleCheckpoint(StateError):
    """The checkpoint is intact, but does not suit this version or number of ranks."""


@dataclass(frozen=True)
class FileEntry:
    """``xxh3`` has 16 hex digits."""

    name: str
    bytes: int
    xxh3: str


@dataclass(frozen=True)
class SavedTree:
    """A skeleton (see snapshot.tree) and its arrays, as rows of [path, kind, dtype, shape, bytes]."""

    skeleton: Any
    leaves: list[list[Any]]


@dataclass(frozen=True)
class NodeShare:
    """What one node wrote, as JSON values. Keys of ``own`` are ranks as strings. ``where`` maps arrays to file names."""

    node_index: int
    ranks: list[int]
    files: list[FileEntry]
    shared: SavedTree
    own: dict[str, SavedTree]
    where: dict[str, str]
    nan_bytes: int = 0  # size of its arrays that contain NaN


@dataclass(frozen=True)
class Manifest:
    """Times are in Unix seconds."""

    job_id: str
    attempt: int
    generation: int
    step: int
    world_size: int
    nodes: list[list[int]]  # the ranks of each node
    started_at: float
    committed_at: float
    files: list[FileEntry]
    shared: SavedTree
    own: dict[str, SavedTree]
    where: dict[str, str]
    finite: bool = True  # False if a rank's metrics had stayed NaN or infinite
    ruined: bool = False  # True if NaN has spread through the arrays
    format: int = FORMAT


def folder_name(step: int, attempt: int, generation: int) -> str:
    return f"step-{step:012d}.a{attempt}.g{generation}"


def parse_name(name: str) -> tuple[int, int, int] | None:
    """Return (step, attempt, generation), or None for any other folder."""
    match = _NAME.fullmatch(name)
    return (int(match[1]), int(match[2]), int(match[3])) if match else None


def age_key(step: int, attempt: int, generation: int) -> tuple[int, int, int]:
    """Return a sort key, oldest first."""
    return attempt, generation, step


def shared_file(node_index: int) -> str:
    return f"shared-{node_index}.safetensors"


def rank_file(rank: int) -> str:
    return f"rank-{rank}.safetensors"


def merge(shares: Sequence[NodeShare], world_size: int) -> tuple[SavedTree, dict[str, SavedTree], dict[str, str], list[FileEntry]]:
    """Combine the shares of all nodes into (shared, own, where, files).

    Raises StateError if a rank or array is missing, or if nodes disagree."""
    ordered = sorted(shares, key=lambda s: s.node_index)
    ranks = sorted(rank for share in ordered for rank in share.ranks)
    if ranks != list(range(world_size)):
        raise StateError(f"the nodes saved ranks {ranks}, but the group has {world_size} ranks")
    shared = ordered[0].shared
    for share in ordered[1:]:
        if share.shared != shared:
            raise StateError(f"nodes 0 and {share.node_index} differ in a part that must be equal on all ranks")
    own = {key: tree for share in ordered for key, tree in share.own.items()}
    where = {key: name for share in ordered for key, name in share.where.items()}
    missing = [row[0] for row in shared.leaves if row[0] not in where]
    if missing:
        raise StateError(f"{len(missing)} shared arrays were not saved, the first is {missing[0]}")
    return shared, own, where, [file for share in ordered for file in share.files]


def is_finite(own: dict[str, SavedTree]) -> bool:
    """Whether no rank recorded lasting NaN or infinite metrics in its own state."""
    return not any(without_arrays(tree).nonfinite_since for tree in own.values())


def without_arrays(own: SavedTree) -> OwnState:
    """Return a rank's own state, with None for each array."""
    tree = unflatten(own.skeleton, [None] * len(own.leaves))
    return OwnState.from_tree(tree if isinstance(tree, dict) else {})


def manifest_bytes(manifest: Manifest) -> bytes:
    body = _canonical(asdict(manifest))
    return b'{"xxh3":"' + xxhash.xxh3_64_hexdigest(body).encode() + b'","manifest":' + body + b"}\n"


def parse_manifest(data: bytes) -> Manifest:
    """Parse a manifest. Do not trust it, because a job can write there. Raises StateError if it is damaged, forged or too new."""
    try:
        outer = json.loads(data)
        body = outer["manifest"]
        if body["format"] > FORMAT:
            raise IncompatibleCheckpoint(
                f"the manifest has format {body['format']}, but this version reads only up to {FORMAT}. Use a newer KeepStep"
            )
        if len(body["files"]) > 2 * MOST_RANKS:  # first, because the other checks are slow
            raise StateError(f"the manifest names {len(body['files'])} files, but KeepStep never writes more than {2 * MOST_RANKS}")
        if xxhash.xxh3_64_hexdigest(_canonical(body)) != outer["xxh3"]:
            raise StateError("the manifest does not match its checksum, so its bytes were changed")
        fields = dict(body)
        fields["files"] = [FileEntry(**entry) for entry in body["files"]]
        fields["shared"] = SavedTree(**body["shared"])
        fields["own"] = {rank: SavedTree(**tree) for rank, tree in body["own"].items()}
        manifest = Manifest(**fields)
        if not _is_plausible(manifest):
            raise StateError("the manifest has file names or numbers that KeepStep never writes, so another program created it")
        return manifest
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise StateError(f"cannot read the manifest: {type(error).__name__}: {error}") from error


def _is_plausible(manifest: Manifest) -> bool:
    """Whether KeepStep can have written it: files in its own folder, and numbers that fit the database. May raise TypeError."""
    names = {file.name for file in manifest.files}
    numbers = (manifest.attempt, manifest.generation, manifest.step, *(file.bytes for file in manifest.files))
    return (
        isinstance(manifest.job_id, str)
        and len(names) == len(manifest.files)
        and all(_FILE.fullmatch(name) for name in names)
        and names.issuperset(manifest.where.values())
        and all(type(number) is int and 0 <= number < _LARGEST_FILE for number in numbers)
        and type(manifest.world_size) is int
        and 0 < manifest.world_size <= MOST_RANKS
        and 0 <= manifest.started_at <= _LATEST
        and 0 <= manifest.committed_at <= _LATEST
        and isinstance(manifest.finite, bool)
        and isinstance(manifest.ruined, bool)
    )


def _canonical(body: Any) -> bytes:
    return json.dumps(body, sort_keys=True, separators=(",", ":")).encode()
