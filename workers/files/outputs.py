"""A job's outputs in storage: the files in ``outputs/NAME/``, and their manifest
``outputs/NAME.json``.

The manifest is removed first and written last. Without it, the output does not exist.
A link is stored as the files that it leads to, but only inside ``work/`` and ``saved/``.
"""

import os
import stat
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path
from typing import Annotated, NamedTuple

import xxhash
from pydantic import Field, TypeAdapter

from keepstep.common.secret_files import is_secret_file
from keepstep.common.validation import is_plain_path
from keepstep.state.tree import StateError
from workers.contract.group_spec import GroupSpec
from workers.files.tree import (
    MAX_DEPTH,
    TickCallback,
    is_below,
    locate_file,
    read_unchanged,
    resolve_name,
    walk_files,
)
from workers.storage.folders import (
    LocalFolder,
    ReadableFolder,
    RemoteFolder,
    open_folder,
    read_small_file,
)
from workers.storage.records import FolderOwner, check_ownership

FOLDER = "outputs"
MANIFEST_BYTES = 64 << 20
MAX_FILES = 100_000
FEW_FILES = 50
SMALL_BYTES = 256 << 10
BATCH_FILES = 100


@dataclass(frozen=True)
class OutputFile:
    path: str
    bytes: Annotated[int, Field(ge=0, lt=2**53)]
    xxh3: Annotated[str, Field(pattern="^[0-9a-f]{16}$")]


_MANIFEST = TypeAdapter(dict[str, list[OutputFile]])


class BadOutputError(Exception):
    """The script did not leave what ``outputs`` names."""


@dataclass
class OutputListing:
    """What a node has of one output. Paths are as the script sees them."""

    # For each path: the file's name in the job's folder after all links, and its status.
    files: dict[str, tuple[str, os.stat_result]] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)
    has_links: bool = False


def store_outputs(spec: GroupSpec, generation: int, home: Path, tick: TickCallback) -> list[str]:
    """Copy all outputs to storage, and return the paths left out.

    Raises BadOutputError, Fenced, StorageFull, and the errors of storage.
    """
    listings = list_outputs(spec, home)
    for name, output in listings.items():
        if not (output.files or output.has_links):
            raise BadOutputError(
                f"outputs.{name}: {spec.outputs[name]} is missing, empty, or not a file. "
                "Write it there, or correct the path"
            )
    outputs_folder = open_folder(spec.storage_url).child(FOLDER)
    owner = FolderOwner(spec.job_id, spec.attempt, generation)
    for name, output in listings.items():
        # Someone else may have stored the outputs by now, and we must not change those. So we check
        # before each removal and before the manifest. ``check_ownership`` raises if a later
        # generation has replaced ours, and ``tick`` raises if this try was given up.
        check_ownership(spec.storage_url, owner)
        tick()
        outputs_folder.remove(f"{name}.json")
        tick()
        outputs_folder.child(name).remove_all()
        target = outputs_folder.child(name)
        stored = []
        # Flushing the whole file system also waits for other jobs' data, so it must be worth that.
        has_many = len(output.files) > FEW_FILES
        for copies in _plan_batches(output, spec.outputs[name], has_many):
            stored += _copy_batch(LocalFolder(home, home), target, tick, copies, has_many)
        stored.sort(key=lambda file: file.path)
        if has_many:
            target.sync()
        tick()
        check_ownership(spec.storage_url, owner)
        outputs_folder.write(f"{name}.json", [_MANIFEST.dump_json({"files": stored})])
    return [path for output in listings.values() for path in output.left_out]


class _FileCopy(NamedTuple):
    """Copy the file ``source`` of the job's folder to ``target`` in an output."""

    source: str
    target: str
    info: os.stat_result


def _plan_batches(output: OutputListing, top: str, has_many: bool) -> Iterator[Sequence[_FileCopy]]:
    """Yield each file alone, except many small ones with the same source and target folders."""
    small_by_folders = defaultdict[tuple[str, str], list[_FileCopy]](list)
    for path, (source, info) in output.files.items():
        # If the output is a single file, nothing follows its path, so we use its name.
        copy = _FileCopy(source, path[len(top) + 1 :] or os.path.basename(path), info)
        if info.st_size > SMALL_BYTES or not has_many:
            yield [copy]
        else:
            small_by_folders[os.path.dirname(source), os.path.dirname(copy.target)].append(copy)
    for copies in small_by_folders.values():
        yield from batched(copies, BATCH_FILES, strict=False)


def _copy_batch(
    home: LocalFolder,
    output: LocalFolder | RemoteFolder,
    tick: TickCallback,
    copies: Sequence[_FileCopy],
    has_many: bool,
) -> list[OutputFile]:
    first = copies[0]
    target, base = locate_file(output, first.target)
    if first.info.st_size > SMALL_BYTES or not has_many:
        chunks = read_unchanged(home, first.source, first.info, tick)
        return [OutputFile(first.target, *target.write(base, chunks))]
    with locate_file(home, first.source)[0].held() as source:
        data_by_path = {
            copy.target: b"".join(
                read_unchanged(source, os.path.basename(copy.source), copy.info, tick)
            )
            for copy in copies
        }
    target.write_many({os.path.basename(path): data for path, data in data_by_path.items()})
    return [
        OutputFile(path, len(data), xxhash.xxh3_64_hexdigest(data))
        for path, data in data_by_path.items()
    ]


def list_outputs(spec: GroupSpec, home: Path) -> dict[str, OutputListing]:
    """Return what this node has of each output. Raises BadOutputError, OSError."""
    return {name: list_output(home, name, top) for name, top in spec.outputs.items()}


def list_output(home: Path, name: str, top: str) -> OutputListing:
    """List the files of the output ``name`` at the path ``top``, following its links.

    A problem behind a link only leaves that path out. Any other raises BadOutputError.
    """
    output = OutputListing()
    # The paths that we still have to list, each with the links that have led to it.
    pending: list[tuple[str, tuple[str, ...]]] = [(top, ())]
    files_left = MAX_FILES
    while pending:
        path, links = pending.pop()
        # Where the path leads in the job's folder; None if that is outside work/ and saved/.
        target = resolve_name(home, home / "work" / path)
        if links or target != f"work/{path}":
            output.has_links = True
        # Listing a folder that contains one of the links that led here would never end.
        is_circular = any(is_below(link, str(target)) for link in links)
        entries = {}
        # ``files_left`` is negative once a link has exceeded MAX_FILES. Then we list nothing more.
        if target is not None and not is_circular and files_left >= 0:
            entries = dict(walk_files(LocalFolder(home, home), target, skips_caches=True))
        problem = _find_problem(path, entries, files_left)
        if problem and not links:
            raise BadOutputError(f"outputs.{name}: {problem}")
        files_left -= len(entries)
        if problem or not entries:
            output.left_out.append(path)
            continue
        for real_name, info in entries.items():
            script_path = path + real_name.removeprefix(str(target))
            # Behind a link, a secret file would be stored under a name that hides what it is.
            if stat.S_ISREG(info.st_mode) and not is_secret_file(real_name):
                output.files[script_path] = real_name, info
            elif stat.S_ISLNK(info.st_mode):
                pending.append((script_path, (*links, real_name)))
            else:
                output.left_out.append(script_path)
    return output


def _find_problem(top: str, entries: dict[str, os.stat_result], files_left: int) -> str | None:
    """Return why the files that were found at ``top`` cannot be stored; None if they can."""
    if len(entries) > files_left:
        return (
            f"{top} has {len(entries)} files; the limit is {MAX_FILES}. Pack them into an archive"
        )
    for source, info in entries.items():
        path = source.removeprefix("work/")
        # The walk yields a folder only if it cannot list its files.
        if stat.S_ISDIR(info.st_mode):
            return (
                f"{path!r} is a mount point, unreadable, or over {MAX_DEPTH} folders deep. "
                "Move its files"
            )
        # Check both, because they differ behind a link: ``top`` is the path that the script sees,
        # and ``path`` is where the file really lies.
        if stat.S_ISREG(info.st_mode) and not (is_plain_path(path) and is_plain_path(top)):
            return f"{path!r} has a backslash or invalid UTF-8 in its name. Rename it"
    return None


def read_manifest(outputs: ReadableFolder, name: str) -> list[OutputFile]:
    """Return the files of an output; empty if it is not stored.

    Raises StateError if its manifest is damaged, OSError.
    """
    try:
        text = read_small_file(outputs, f"{name}.json", MANIFEST_BYTES)
        files = _MANIFEST.validate_json(text)["files"]
        if not all(is_plain_path(file.path) for file in files):  # a job can write the manifest
            raise ValueError("KeepStep did not write it")
    except FileNotFoundError:
        return []
    except ValueError, KeyError:
        raise StateError(f"{FOLDER}/{name}.json is damaged") from None
    return files
