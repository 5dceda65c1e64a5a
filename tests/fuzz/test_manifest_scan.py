"""The server only scans a large manifest. It must see the same as a node, which parses it with ``json.loads``."""

import contextlib
import io
import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import xxhash

from keepstep.snapshot.formats.checkpoint_format import MANIFEST, CheckpointManifest, FileEntry, parse_manifest
from keepstep.state.tree import StateError
from tests.fuzz.mutations import input_counts, mutate_bytes, mutate_value, seeded
from workers.checkpoint import manifest_scan
from workers.checkpoint.external_checkpoints import PackedFolder

RELEASES = Path(__file__).parents[1] / "releases"


def encode(body: Any) -> bytes:
    return json.dumps(body, sort_keys=True, separators=(",", ":")).encode()


def forge_manifest(body: Any, rng: random.Random) -> bytes:
    """Return a changed manifest with a correct checksum."""
    text = mutate_bytes(encode(body), rng) if rng.random() < 0.2 else encode(mutate_value(body, rng))
    return b'{"xxh3":"%b","manifest":%b}\n' % (xxhash.xxh3_64_hexdigest(text).encode(), text)


def scan(data: bytes, chunk_size: int) -> CheckpointManifest | None:
    folder = PackedFolder("checkpoint", lambda *_: (io.BytesIO(data), 0, len(data)))
    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(StateError):
        patch.setattr(manifest_scan, "LARGEST_PARSED", 0)
        patch.setattr(manifest_scan, "_CHUNK", chunk_size)
        return manifest_scan.scan_manifest(folder)[0]
    return None


def parse(data: bytes) -> CheckpointManifest | None:
    """Return only the parts that a scan reads."""
    try:
        manifest = parse_manifest(data)
    except StateError:
        return None
    files = [FileEntry(file.name, file.bytes, file.xxh3) for file in manifest.files]
    return replace(manifest, nodes=[], files=files)


@input_counts
def test_scans(count: int) -> None:
    honest = [path.read_bytes() for path in sorted(RELEASES.glob(f"*/storage/jobs/*/checkpoints/*/{MANIFEST}"))]
    assert all(scan(data, 1) == parse(data) for data in honest)
    bodies = [json.loads(data)["manifest"] for data in honest]
    compared = 0
    for seed in range(count):
        with seeded(seed) as rng:
            body = rng.choice(bodies)
            data = forge_manifest(body, rng)
            scanned = scan(data, len(data))
            assert scan(data, rng.randint(20, 1000)) == scanned
            assert scan(mutate_bytes(data, rng), len(data)) in (None, scanned)
            if parsed := parse(data):
                compared += 1
                assert replace(scanned, files=parsed.files) == parsed
                assert set(scanned.files) <= set(parsed.files)  # it skips an entry in a form that KeepStep never writes
                assert scanned == parsed or json.loads(data)["manifest"]["files"] != body["files"]
    assert compared > count // 20
