"""A job's outputs in storage: the files in ``outputs/NAME/``, and their manifest ``outputs/NAME.json``.

The manifest is removed first and written last. Without it, the output does not exist.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field, TypeAdapter

from keepstep.client.file_paths import is_plain_path
from keepstep.snapshot.tree import StateError
from workers.checkpoint.owner import FolderOwner, check
from workers.checkpoint.storage import LocalFolder, Readable, open_folder
from workers.contract.group_spec import GroupSpec
from workers.files.json_entries import FLAT_OBJECT, split_entries
from workers.files.tree import MAX_DEPTH, Tick, locate, read_unchanged, walk

FOLDER = "outputs"
MANIFEST_BYTES = 64 << 20
MAX_FILES = 100_000


@dataclass(frozen=True)
class OutputFile:
    path: str
    bytes: Annotated[int, Field(ge=0, lt=2**53)]
    xxh3: Annotated[str, Field(pattern="^[0-9a-f]{16}$")]


_MANIFEST = TypeAdapter(dict[str, list[OutputFile]])
_FILE = TypeAdapter(OutputFile)
_OPENING = rb'\s*\{\s*"files"\s*:\s*\['
_CLOSING = rb"\s*\]\s*\}\s*+\Z"


class BadOutput(Exception):
    """The script did not leave what ``outputs`` names."""


def store_outputs(spec: GroupSpec, generation: int, work: LocalFolder, tick: Tick) -> None:
    """Copy all outputs from the working directory to storage. Raises BadOutput, Fenced, StorageFull, and the errors of storage."""
    found = list_outputs(spec, work)
    if (name := next((name for name, files in found.items() if not files), None)) is not None:
        raise BadOutput(f"outputs.{name}: {spec.outputs[name]} is missing, empty, or behind a link. Write it there, or correct the path")
    outputs, owner = open_folder(spec.storage_url).child(FOLDER), FolderOwner(spec.job_id, spec.attempt, generation)
    for name, files in found.items():
        check(spec.storage_url, owner)
        tick()  # if storage has stalled, a later try may have stored it all
        outputs.remove(f"{name}.json")
        tick()
        outputs.child(name).remove_all()
        stored = []
        for path, info in sorted(files.items()):
            inside = path[len(spec.outputs[name]) + 1 :] or os.path.basename(path)
            folder, base = locate(outputs.child(name), inside)
            stored.append(OutputFile(inside, *folder.write(base, read_unchanged(work, path, info, tick))))
        tick()
        check(spec.storage_url, owner)
        outputs.write(f"{name}.json", [_MANIFEST.dump_json({"files": stored})])


def list_outputs(spec: GroupSpec, work: LocalFolder) -> dict[str, dict[str, os.stat_result]]:
    """Return the files of each output that this node has. Raises BadOutput, OSError."""
    return {name: _files_of(work, name, top) for name, top in spec.outputs.items()}


def _files_of(work: LocalFolder, name: str, top: str) -> dict[str, os.stat_result]:
    files = dict(walk(work, top))
    if len(files) > MAX_FILES:
        raise BadOutput(f"outputs.{name}: {top} has {len(files)} files; the limit is {MAX_FILES}. Pack them into an archive")
    for path, info in files.items():
        if stat.S_ISDIR(info.st_mode):
            raise BadOutput(f"outputs.{name}: {path!r} is a mount point, unreadable, or over {MAX_DEPTH} folders deep. Move its files")
        if not stat.S_ISREG(info.st_mode):
            raise BadOutput(f"outputs.{name}: {path!r} is a link, a pipe or a device. Put the file itself there")
        if not is_plain_path(path):
            raise BadOutput(f"outputs.{name}: {path!r} has a backslash or invalid UTF-8 in its name. Rename it")
    return files


def read_manifest(outputs: Readable, name: str) -> list[OutputFile]:
    """Return the files of an output; empty if it is not stored. Raises StateError if its manifest is damaged, OSError."""
    return list(stream_manifest(outputs, name))


def stream_manifest(outputs: Readable, name: str) -> Iterator[OutputFile]:
    """Do the same as ``read_manifest``, with one file in memory at a time."""
    size = 0
    try:
        for text in split_entries(outputs.read(f"{name}.json"), _OPENING, FLAT_OBJECT, _CLOSING):
            file = _FILE.validate_json(text)
            size += len(text)
            if size > MANIFEST_BYTES or not is_plain_path(file.path):
                raise ValueError("KeepStep did not write it")
            yield file
    except FileNotFoundError:
        if size:  # removed meanwhile, so the list is incomplete
            raise
    except ValueError:
        raise StateError(f"{FOLDER}/{name}.json is damaged") from None
