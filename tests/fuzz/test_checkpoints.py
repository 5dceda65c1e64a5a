"""Forged manifests, tars and checkpoints. Their checksums are correct, so that the changes reach the decoders."""

import contextlib
import io
import json
import random
import shutil
import tarfile
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import xxhash

import keepstep
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker
from keepstep.protocol.rank_config import RankPosition
from keepstep.snapshot.checkpoint_format import MANIFEST
from keepstep.snapshot.checkpoints.contents import read_tar_members
from keepstep.snapshot.layout import checksums_size
from keepstep.snapshot.reader import open_copies
from keepstep.snapshot.writing.writer import SnapshotWriter
from keepstep.state.plain_values import CONTAINERS
from keepstep.state.saved_arrays import load_tree
from keepstep.state.shards import make_sharded_node
from keepstep.state.tree import StateError
from orchestrator.storage.checkpoints import stream_archive
from tests.fuzz.mutations import input_counts, mutate_bytes, mutate_value, seeded
from tests.fuzz.side_effects import watch_side_effects
from tests.keepstep.local_runs import store_checkpoint
from workers.checkpoint import catalog
from workers.contract.agent_messages import RestoreRejection

FORMAT_1 = Path(__file__).parents[1] / "releases/0.1/storage/jobs/job-sabxcbtsk2jm/checkpoints/step-000000000020.a1.g0"
pytestmark = pytest.mark.filterwarnings("ignore")
TYPE_NAMES = ["|O", "O8", "|V4", "<U1", "(9999,9999)f8", "<f8", "<i4", "load", "_dynamo", "qint32", "ml_dtypes.finfo", "bfloat16", "bits32"]
GADGETS = [["os", "system"], ["builtins", "eval"], ["subprocess", "Popen"], ["tarfile", "_Stream"], ["torch", "load"], ["torch", "onnx"]]


def fuzz(count: int, folder: Path, is_accepted: Callable[[random.Random], bool]) -> None:
    for seed in range(1, 30):  # for the imports
        is_accepted(random.Random(count + seed))
    outcomes = Counter[bool]()
    with watch_side_effects(folder) as events:
        for seed in range(count):
            with seeded(seed) as rng:
                outcomes[is_accepted(rng)] += 1
                assert not events
    assert min(outcomes[True], outcomes[False]) > count // 50


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    (shm := tmp_path / "shm").mkdir()
    shared = {"model": {"weight": torch.ones(2, 3), "count": np.int64(3), "options": (1.5, b"x", [float("inf")])}}
    for rank in range(2):
        own = {"parts": {"model": {"shard": make_sharded_node([4, 2], ["S(0)"], [2 * rank, 0], np.ones((2, 2), np.float32))}}, "random": {}}
        SnapshotWriter(shm, RankPosition(rank, 2, rank, 2, 0), 0).write(1, shared, own, pin=False)
    return Path(store_checkpoint(shm, tmp_path / "new", 1, 2))


def read_body(folder: Path) -> Any:
    return json.loads((folder / MANIFEST).read_bytes())["manifest"]


def sign_manifest(body: Any) -> bytes:
    text = json.dumps(body, sort_keys=True, separators=(",", ":")).encode()
    return b'{"xxh3":"%b","manifest":%b}' % (xxhash.xxh3_64_hexdigest(text).encode(), text)


def overwrite(path: Path, data: bytes) -> None:
    with path.open("r+b") as file:  # ext4 would flush a file that was emptied first
        file.write(data)
        file.truncate()


@input_counts
@pytest.mark.parametrize("is_format_1", [False, True])
def test_manifests(count: int, checkpoint: Path, tmp_path: Path, is_format_1: bool) -> None:
    if is_format_1:
        checkpoint = shutil.copytree(FORMAT_1, tmp_path / "old/checkpoints" / FORMAT_1.name)
    body = read_body(checkpoint)

    def is_accepted(rng: random.Random) -> bool:
        data = sign_manifest(mutate_value(body, rng))
        overwrite(checkpoint / MANIFEST, mutate_bytes(data, rng) if rng.random() < 0.1 else data)
        (found,) = catalog.list_checkpoints(str(checkpoint.parents[1]))
        text = json.dumps(asdict(found), ensure_ascii=False, allow_nan=False).encode()  # as a database would take it
        assert len(text) < 2000
        assert b'\\u0000"' not in text
        if found.record is None or rng.random() < 0.7:  # the other readers parse it in the same way
            return found.record is not None
        with contextlib.suppress(StateError):
            catalog.inspect_checkpoint(str(checkpoint), rng.choice([2, 3]))
        with contextlib.suppress(StateError):
            size, chunks = stream_archive(str(checkpoint))
            assert sum(map(len, chunks)) == size
        problem = catalog.verify_checkpoint(str(checkpoint))
        assert problem is None or problem.why is not RestoreRejection.UNREADABLE
        return True

    fuzz(count, tmp_path, is_accepted)


@input_counts
def test_tars(count: int, checkpoint: Path, tmp_path: Path) -> None:
    path = tmp_path / "step.tar"
    with tarfile.open(path, "w") as tar:
        tar.add(checkpoint, checkpoint.name)
    valid = path.read_bytes()
    starts = [start for start in range(0, len(valid), 512) if valid.startswith(b"ustar", start + 257)]

    def is_accepted(rng: random.Random) -> bool:
        data = bytearray(valid)
        start = rng.choice(starts)
        entry = tarfile.TarInfo.frombuf(valid[start : start + 512], "utf-8", "strict")
        entry.size = rng.choice([entry.size, entry.size, 0, 1, -1, -512, -1024, 1 << 32, 1 << 62, 1 << 80])
        entry.type = rng.choice([entry.type, bytes([rng.choice(b"0125LKSxg")])])
        data[start : start + 512] = entry.tobuf(tarfile.GNU_FORMAT)
        if rng.random() < 0.3:
            data[start + 512 : start + 544] = mutate_bytes(valid[start + 512 : start + 544], rng)
        overwrite(path, bytes(data))
        with contextlib.suppress(StateError), path.open("rb") as file:
            return MANIFEST in read_tar_members(file) and (rng.random() < 0.9 or catalog.inspect_checkpoint(str(path), 2) == 1)
        return False

    fuzz(count, tmp_path, is_accepted)


def test_a_large_header_of_a_tar_is_not_read() -> None:
    with pytest.raises(StateError, match="header is too large"):
        read_tar_members(io.BytesIO(tarfile.TarInfo("x" * 100_000).tobuf() + bytes(1024)))


def forge_file(entry: dict[str, Any], data: bytes, rng: random.Random) -> tuple[dict[str, Any], bytes]:
    """Return a file with a changed index, and its entry for the manifest."""
    end = entry["bytes"] - entry["index_bytes"]
    text_start = end + checksums_size(end)
    index = json.loads(zlib.decompress(data[text_start:]))
    match rng.randrange(8):
        case 0:
            rng.choice(index["tree"]["leaves"])[2] = rng.choice(TYPE_NAMES)
        case 1 | 2:
            index = mutate_value(index, rng)
        case _:
            parent, key = rng.choice(places_in(index["tree"]))
            parent[key] = mutate_value(parent[key], rng)
    data = data[:text_start] + zlib.compress(json.dumps(index).encode(), 1)
    sums = {"xxh3": xxhash.xxh3_64_hexdigest(data), "index_xxh3": xxhash.xxh3_64_hexdigest(data[end:])}
    return entry | sums | {"bytes": len(data), "index_bytes": len(data) - end}, data


def places_in(tree: Any) -> list[tuple[Any, Any]]:
    """Return (container, key) for each value, so that deep ones change as often as others."""
    if not isinstance(tree, dict | list):
        return []
    keys = tree if isinstance(tree, dict) else range(len(tree))
    return [place for key in keys for place in [(tree, key), *places_in(tree[key])]]


@input_counts
def test_checkpoints(count: int, checkpoint: Path, tmp_path: Path) -> None:
    body = read_body(checkpoint)
    valid = {entry["name"]: (checkpoint / entry["name"]).read_bytes() for entry in body["files"]}
    keepstep.load(checkpoint).export(tmp_path)

    def restore_arrays(rng: random.Random) -> None:
        if problem := catalog.stage_checkpoint(str(checkpoint), tmp_path, "staged", [0, 1], 2):
            assert problem.why is RestoreRejection.DAMAGED
            raise StateError(problem.text)
        restored = open_copies(tmp_path, "staged", rng.randrange(2), 2)
        load_tree([restored.shared, restored.own])

    def load_arrays(rng: random.Random) -> None:
        opened = keepstep.load(checkpoint)
        dict(opened.items())
        if rng.random() < 0.1:
            opened.export(tmp_path)

    def is_accepted(rng: random.Random) -> bool:
        old = rng.choice(body["files"])
        new, data = forge_file(old, valid[old["name"]], rng)
        overwrite(checkpoint / old["name"], data)
        overwrite(checkpoint / MANIFEST, sign_manifest(body | {"files": [new if entry is old else entry for entry in body["files"]]}))
        try:
            (restore_arrays if rng.random() < 0.3 else load_arrays)(rng)
        except StateError:
            return False
        finally:
            overwrite(checkpoint / old["name"], valid[old["name"]])
        return True

    fuzz(count, tmp_path, is_accepted)


class Diary:
    def __init__(self) -> None:
        self.counts = np.zeros(2)
        self.recent = deque([1], maxlen=2)
        self.inner = SimpleNamespace(best=0)
        self.draws = [np.random.default_rng(0), np.random.RandomState(0)]

    def train(self) -> None:
        self.counts += 1
        self.recent.append(2)
        self.inner.best = torch.ones(2)
        self.groups = defaultdict(list, a=[{1}, (2, torch.half)])
        self.draws[0].random(), self.draws[1].rand()


@input_counts
def test_attributes(count: int, tmp_path: Path) -> None:
    attributes = AttributeTracker({"diary": (trained := Diary())}, {}, print)
    trained.train()
    nodes = attributes.state_dict()["diary"]

    def is_accepted(rng: random.Random) -> bool:
        name = rng.choice(list(nodes))
        node = load_tree(nodes[name])  # a copy
        parent, key = rng.choice(places_in(node))
        gadget = rng.choice(GADGETS)
        parent[key] = rng.choice([gadget, {"named": gadget}]) if rng.random() < 0.3 else mutate_value(parent[key], rng)
        warnings: list[Any] = []
        AttributeTracker({"diary": (diary := Diary())}, {}, lambda *words: warnings.append(words)).load_state_dict({"diary": {name: node}})
        assert all(
            value in (*CONTAINERS, int, float, torch.Size)
            for value in [*vars(diary).values(), *vars(diary.inner).values()]
            if callable(value)
        )
        return not warnings

    fuzz(count, tmp_path, is_accepted)
