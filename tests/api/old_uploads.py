"""Writes an upload as release 0.3 has stored it."""

import json
from hashlib import sha256
from pathlib import Path

PART_BYTES = 1000


def write_upload(storage: Path, files: dict[str, bytes]) -> Path:
    """Return the upload's folder."""
    data = b"".join(files.values())
    parts = [data[start : start + PART_BYTES] for start in range(0, len(data), PART_BYTES)]
    checksums = [sha256(part).hexdigest()[:32] for part in parts]
    sizes = {path: len(content) for path, content in files.items()}
    manifest = json.dumps({"files": sizes, "part_bytes": PART_BYTES, "parts": checksums}).encode()
    folder = storage / "uploads" / f"data-{sha256(manifest).hexdigest()[:16]}"
    (folder / "parts").mkdir(parents=True)
    (folder / "manifest.json").write_bytes(manifest)
    for checksum, part in zip(checksums, parts, strict=True):
        (folder / "parts" / checksum).write_bytes(part)
    return folder
