"""Import the built images into a containerd."""

import json
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.kubernetes.images import CLUSTER_IMAGES, LAYOUT
from tests.kubernetes.tools import CACHE


def import_images(ctr: Callable[..., str]) -> None:
    """Send only the layers that it lacks, which takes a second instead of a minute. ``ctr`` runs that command."""
    entries = []
    needed = set()
    for entry in json.loads((LAYOUT / "index.json").read_text())["manifests"]:
        name = entry.get("annotations", {}).get("org.opencontainers.image.ref.name")
        if name in CLUSTER_IMAGES:
            entries.append(entry | {"annotations": {"io.containerd.image.name": name}})
            manifest = json.loads((LAYOUT / _locate_blob(entry["digest"])).read_text())
            needed.update(blob["digest"] for blob in (entry, manifest["config"], *manifest["layers"]))
    missing = needed - set(ctr("content", "list", "--quiet").split())

    with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
        index = Path(scratch, "index.json")
        index.write_text(json.dumps({"schemaVersion": 2, "manifests": entries}))
        with tarfile.open(f"{scratch}/images.tar", "w") as archive:
            archive.add(index, index.name)
            for file in ("oci-layout", *map(_locate_blob, missing)):
                archive.add(LAYOUT / file, file)
        ctr("images", "import", archive.name)


def _locate_blob(digest: str) -> str:
    return "blobs/" + digest.replace(":", "/")
