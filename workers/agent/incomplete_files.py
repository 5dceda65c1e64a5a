"""Moves away what a start was still writing when it died before the job's first step.

Many scripts skip work whose result exists, and would train on half of their data. The files that
stay must fit together, so whatever the script wrote after a moved file moves too, or nothing does.
In the user's own folder, we only name those files.
"""

import contextlib
import filecmp
import json
import math
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path, PurePosixPath

from keepstep.system.nfs import read_birth_time
from workers.agent.earlier_start import is_model_file, is_output, list_plain_files
from workers.contract.group_spec import GroupSpec
from workers.contract.protection import LastStart
from workers.files.tree import CACHE_MARKS, EARLIER_START, TickCallback, move_entry
from workers.preparation.working_dir import PLACEHOLDERS, list_bundle
from workers.storage.folders import LocalFolder, local_path

MARKER_BYTES = 64  # a closed file up to this size only marks something, such as a finished download
# A script that has not touched its files for twice as long as they have taken has finished them.
SHORTEST_PAUSE_S = 10.0
LONGEST_PAUSE_S = 600.0
LONGEST_WATCH_S = 10.0  # between two looks at the open files
_SKIPPED_FOLDERS = (".keepstep", ".git", "__pycache__")
_IGNORED_NAMES = re.compile(
    r"(?<![a-z])(logs?|wandb|mlruns|mlflow|tfevents)(?![a-z])|\.(out|err|lock|pid)$|^saved/\."
)
_PROGRESS_NAMES = re.compile(
    r"done|prepared|complete|ready|finish|success|progress|cursor|offset", re.IGNORECASE
)


@dataclass(frozen=True)
class _Piece:
    """What a script writes as a whole: a new folder, or files that differ only in a number."""

    names: set[str]
    began_at: float
    written_at: float
    is_open: bool
    is_marker: bool
    is_renamed: bool  # into place, once it was complete
    must_stay: bool  # it holds a model, an output, or a file of KEEPSTEP_CHECKPOINT_DIR

    def follows(self, other: _Piece) -> bool:
        """Whether the script has gone on from ``other`` to this one. File times are coarse."""
        is_later = self.is_open or self.written_at > other.written_at
        return is_later and self.began_at >= other.written_at


def move_incomplete_files(
    spec: GroupSpec, home: Path, start: LastStart, open_inodes: Collection[int], tick: TickCallback
) -> tuple[list[str], str]:
    """Return what was moved, and where to. ``open_inodes`` were open for writing just before.

    Call it only while no rank runs. It blocks, and raises the errors of the disk.
    """
    root = LocalFolder(home, home)
    code = [PurePosixPath("work", path) for path in list_bundle(spec.bundle_url)]
    old = {PurePosixPath(top) for top in (".", "work", "saved")}
    old.update(part for path in code for part in (path, *path.parents))
    files = list_plain_files(root, "work", tick) | list_plain_files(root, "saved", tick)
    pieces = [
        piece
        for piece in _list_pieces(spec, root, start, files, old, open_inodes)
        if piece.written_at >= start.began_at - 1  # the clock of the storage may lag
    ]
    chosen = _choose_pieces(pieces, start)
    # A script that has deleted a file of its code, such as an archive, cannot repeat its work.
    if chosen and not all(path.name in PLACEHOLDERS or (home / path).exists() for path in code):
        chosen = []
    names = [name for piece in chosen for name in piece.names]
    # A marker that precedes two failures alike is there to cause only one, as in a test.
    markers = [name for piece in chosen if piece.is_marker for name in piece.names]
    repeated, _, _ = filecmp.cmpfiles(home, home / EARLIER_START / "incomplete-1", markers, False)
    names = [name for name in names if name not in repeated]
    folders = (f"{EARLIER_START}/incomplete-{number}" for number in count(1))
    folder = next(folder for folder in folders if not root.child(folder).exists())
    for name in names:
        tick()
        move_entry(root, name, f"{folder}/{name}")
    return names, folder


def find_incomplete_files(
    spec: GroupSpec, folder: Path, start: LastStart, record: Path, tick: TickCallback
) -> list[str]:
    """Return what ``move_incomplete_files`` would move, in the user's own ``folder``.

    ``record`` lists the inodes that were open for writing, and was written while the ranks lived.
    """
    seen_at = record.stat().st_mtime
    latest = start.ended_at + 1 if start.ended_at else seen_at + LONGEST_WATCH_S
    start = replace(start, ended_at=start.ended_at or seen_at)
    old = {PurePosixPath(".")}
    files = {}
    state_folder = record.parents[3:4]  # STATE/RUN/jobs/ID/record
    for path, info in _walk_changed_folders(folder, state_folder, start.began_at, tick):
        name = PurePosixPath(path.relative_to(folder))
        # A later change is the user's, who may be fixing the script.
        is_new = start.began_at <= info.st_ctime <= latest
        if not is_new or (read_birth_time(str(path)) or math.inf) < start.began_at:
            old.update((name, *name.parents))
        elif stat.S_ISREG(info.st_mode):
            files[str(name)] = info
    open_inodes = json.loads(record.read_bytes())
    pieces = _list_pieces(spec, LocalFolder(folder), start, files, old, open_inodes)
    return [name for piece in _choose_pieces(pieces, start) for name in piece.names]


def _walk_changed_folders(
    top: Path, skipped: Collection[Path], since: float, tick: TickCallback
) -> Iterator[tuple[Path, os.stat_result]]:
    """Yield each folder, and its files only if it has new ones. A data set may have millions."""
    for folder, subfolders, names in top.walk():
        tick()
        is_cache = folder.name in _SKIPPED_FOLDERS or not {*names, *subfolders}.isdisjoint(
            CACHE_MARKS
        )
        if folder != top and (is_cache or folder in skipped):
            subfolders.clear()
            continue
        with contextlib.suppress(OSError):  # other programs may work there too
            yield folder, (info := folder.stat())
            for name in names if info.st_mtime >= since else ():
                yield folder / name, (folder / name).lstat()


def _choose_pieces(pieces: list[_Piece], start: LastStart) -> list[_Piece]:
    """Return the unfinished pieces, and all that was written since they began."""
    # After the loss of a node, we don't know when the script died.
    died_at = start.ended_at or max((piece.written_at for piece in pieces), default=0.0)
    last = max(
        (piece for piece in pieces if not piece.is_marker),
        key=lambda piece: (piece.began_at, piece.is_open),
        default=None,
    )
    progress_times = [
        piece.written_at
        for piece in pieces
        if piece.is_marker and any(map(_PROGRESS_NAMES.search, piece.names))
    ]

    def is_unfinished(piece: _Piece) -> bool:
        if piece.must_stay or any(at >= piece.written_at for at in progress_times):
            return False
        if last and last.follows(piece):
            pause_s = 2 * (piece.written_at - piece.began_at)
        else:
            pause_s = max(SHORTEST_PAUSE_S, 2 * (piece.written_at - start.began_at))
        is_recent = died_at - piece.written_at <= min(pause_s, LONGEST_PAUSE_S)
        return piece.is_open or (is_recent and not (piece.is_marker or piece.is_renamed))

    unfinished = list(filter(is_unfinished, pieces))
    began_at = min((piece.began_at for piece in unfinished), default=math.inf)
    since = [piece for piece in pieces if piece in unfinished or piece.written_at > began_at]
    if any(piece.must_stay and not piece.is_marker for piece in since):
        return []
    return [piece for piece in since if not piece.must_stay]


def _list_pieces(
    spec: GroupSpec,
    root: LocalFolder,
    start: LastStart,
    files: dict[str, os.stat_result],
    old: set[PurePosixPath],
    open_inodes: Collection[int],
) -> list[_Piece]:
    """Return what the job has written, apart from its logs. ``old`` paths were there before."""
    groups: dict[str, dict[str, os.stat_result]] = defaultdict(dict)
    tops: dict[str, set[str]] = defaultdict(set)
    for name, info in files.items():
        path = PurePosixPath(name)
        # A script may check for any of its new folders, so the outermost one counts.
        top = next((str(part) for part in (*reversed(path.parents), path) if part not in old), None)
        if top and not _IGNORED_NAMES.search(name):
            # But one that makes predictions goes on after the files that it has finished.
            top = name if is_output(spec, name) else top
            group = top if is_output(spec, name) else re.sub(r"\d+", "#", top)
            groups[group][name] = info
            tops[group].add(top)
    fetched_after = math.inf if local_path(spec.storage_url) else start.ended_at or start.began_at
    return [
        _describe_piece(spec, root, tops[group], files, open_inodes, fetched_after)
        for group, files in groups.items()
    ]


def _describe_piece(
    spec: GroupSpec,
    root: LocalFolder,
    names: set[str],
    files: dict[str, os.stat_result],
    open_inodes: Collection[int],
    fetched_after: float,
) -> _Piece:
    """``fetched_after``: files that have changed since have come from an object store."""
    # Files from an archive have old times of modification, so ctime says when they were written.
    written_at = {
        name: info.st_mtime if info.st_ctime > fetched_after else info.st_ctime
        for name, info in files.items()
    }
    oldest = min(written_at, key=written_at.__getitem__)
    is_single_file = len(files) == 1 and oldest in names
    is_open = any(info.st_ino in open_inodes for info in files.values())
    # Tokenized corpora end in .bin too.
    has_model = any(is_model_file(name.removesuffix(".bin")) for name in files)
    return _Piece(
        names,
        min(read_birth_time(f"{root.url}/{oldest}") or math.inf, written_at[oldest]),
        max(written_at.values()),
        is_open,
        is_marker=is_single_file and not is_open and files[oldest].st_size <= MARKER_BYTES,
        is_renamed=is_single_file and written_at[oldest] > files[oldest].st_mtime,
        must_stay=has_model
        or oldest.startswith("saved/")
        or (is_output(spec, oldest) and not is_open),
    )
