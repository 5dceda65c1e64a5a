"""Reads what a job's nodes logged while they prepared it."""

from __future__ import annotations

from collections.abc import Generator

from workers.checkpoint.storage import open_folder
from workers.contract.names import PREPARATION_LOGS

MOST_FILES = 200  # the newest; each start of an agent writes one
LARGEST_FILE = 2 << 20  # a job can put anything there


def preparation_log(storage_url: str) -> Generator[bytes]:
    """Yield the logs of all nodes and attempts as UTF-8, oldest first. Raises OSError."""
    folder = open_folder(storage_url).child(PREPARATION_LOGS)
    names = sorted(file.name for file in folder.files() if file.name.endswith(".log"))
    yield f"[keepstep: {len(names) - MOST_FILES} older logs are only in {folder.url}]\n".encode() if len(names) > MOST_FILES else b""
    for name in names[-MOST_FILES:]:
        with folder.open(name) as file:
            yield file.read(LARGEST_FILE).decode(errors="replace").encode()
