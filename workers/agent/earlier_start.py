"""Keeps a restart from overwriting the last start's results, or trusting its half-written data.

Both go to ``earlier-start/``. Call these functions only while no rank runs. They block, and raise
the errors of the disk.
"""

import contextlib
import json
import math
import os
import re
import stat
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from itertools import count
from pathlib import Path, PurePosixPath

from keepstep.common.file_formats import is_complete_file
from keepstep.state.model_files import SUFFIXES
from keepstep.system.nfs import read_birth_time
from workers.contract.group_spec import GroupSpec
from workers.contract.protection import LastStart
from workers.files.tree import (
    EARLIER_START,
    GIT_FOLDER,
    TickCallback,
    copy_file,
    is_below,
    locate_file,
    make_written_test,
    move_entry,
    walk_files,
)
from workers.preparation.working_dir import list_bundle
from workers.storage.folders import LocalFolder, local_path, read_small_file

RECORD = "start.json"  # says how long the start ran whose results are kept
_MODEL_SUFFIXES = (*SUFFIXES, ".msgpack", ".joblib", ".pickle", ".onnx", ".gguf", ".hdf5", ".eqx")
_MODEL_NAMES = re.compile(
    r"checkpoint|ckpt|/state(\.\w+)?$|(?<![a-z])(model|weights|best)(?![a-z])[^/]*$", re.IGNORECASE
)
_TOKENIZER_NAMES = re.compile(r"(tokenizer|vocab|bpe|spm|piece)[^/]*$", re.IGNORECASE)
_LOG_WORDS = re.compile(r"(?<![a-z])(logs?|wandb|mlruns|mlflow|tfevents)(?![a-z])|\.(out|err)$")


def _is_model_file(name: str) -> bool:
    # Tokenized corpora end in .bin too.
    has_suffix = name.endswith(_MODEL_SUFFIXES) and not name.endswith(".bin")
    return bool(has_suffix or _MODEL_NAMES.search(name)) and not _TOKENIZER_NAMES.search(name)


def _list_plain_files(root: LocalFolder, top: str, tick: TickCallback) -> dict[str, os.stat_result]:
    files = {}
    for name, info in walk_files(root, top, skips_caches=True):
        tick()
        if stat.S_ISREG(info.st_mode) and not is_below(name, GIT_FOLDER):
            files[name] = info
    return files


def _is_output(spec: GroupSpec, name: str) -> bool:
    return any(is_below(name, f"work/{path}") for path in spec.outputs.values())


# -- results


def find_results(
    spec: GroupSpec, home: Path, start: LastStart, tick: TickCallback
) -> dict[str, os.stat_result]:
    """Return the outputs and model files to keep. There are none if an earlier start ran longer."""
    root = LocalFolder(home, home)
    is_written = make_written_test(root)
    results = {
        name: info
        for top in ("work", "saved")
        for name, info in _list_plain_files(root, top, tick).items()
        if is_written(info) and (_is_model_file(name) or _is_output(spec, name))
    }
    with contextlib.suppress(FileNotFoundError, ValueError, TypeError, KeyError):
        kept = json.loads(read_small_file(root.child(EARLIER_START), RECORD, 1000))
        if kept["seconds"] >= _measure_duration(start, results.values()):
            return {}
    return results


def _measure_duration(start: LastStart, files: Collection[os.stat_result]) -> float:
    ended_at = start.ended_at or max((info.st_mtime for info in files), default=0.0)
    return ended_at - start.began_at


def keep_results(
    home: Path, start: LastStart, results: dict[str, os.stat_result], tick: TickCallback
) -> None:
    root = LocalFolder(home, home)
    for name, info in results.items():
        folder, base = locate_file(root, f"{EARLIER_START}/{name}")
        kept = folder.stat(base)
        if kept and (kept.st_size, kept.st_mtime_ns) == (info.st_size, info.st_mtime_ns):
            continue
        with locate_file(root, name)[0].open(base) as file:
            is_cut_off = not info.st_size or is_complete_file(file, base) is False
        if not (kept and is_cut_off):
            copy_file(root, name, info, root, f"{EARLIER_START}/{name}", tick)
    record = {"seconds": _measure_duration(start, results.values())}
    root.child(EARLIER_START).write(RECORD, [json.dumps(record).encode()])


# -- incomplete files

MARKER_BYTES = 64  # a closed file up to this size only marks something, such as a finished download
# A script that has not touched its files for twice as long as they have taken has finished them.
SHORTEST_PAUSE_S = 10.0
LONGEST_PAUSE_S = 600.0


@dataclass(frozen=True)
class _Piece:
    """What a script writes as a whole: a new folder, or files that differ only in a number."""

    paths: set[str]
    began_at: float
    written_at: float
    is_open: bool
    may_be_cut_off: bool

    def follows(self, other: _Piece) -> bool:
        """Whether the script has gone on from ``other`` to this one. File times are coarse."""
        is_later = self.is_open or self.written_at > other.written_at
        return is_later and self.began_at >= other.written_at


def move_incomplete_files(
    spec: GroupSpec, home: Path, start: LastStart, open_inodes: Collection[int], tick: TickCallback
) -> tuple[list[str], str]:
    """Move away what a start was still writing when it died. Return the paths, and where to.

    ``open_inodes`` were open for writing just before.
    """
    root = LocalFolder(home, home)
    pieces = [
        piece
        for piece in _list_pieces(spec, root, start, open_inodes, tick)
        if piece.written_at >= start.began_at - 1  # the clock of the storage may lag
    ]
    # After the loss of a node, we don't know when the script died.
    died_at = start.ended_at or max((piece.written_at for piece in pieces), default=0.0)
    last = max(pieces, key=lambda piece: (piece.began_at, piece.is_open), default=None)
    paths: list[str] = []
    for piece in pieces:
        if last and last.follows(piece):
            pause_s = 2 * (piece.written_at - piece.began_at)
        else:
            pause_s = max(SHORTEST_PAUSE_S, 2 * (piece.written_at - start.began_at))
        is_recent = died_at - piece.written_at <= min(pause_s, LONGEST_PAUSE_S)
        if piece.is_open or (is_recent and piece.may_be_cut_off):
            paths += piece.paths
    folders = (f"{EARLIER_START}/incomplete-{number}" for number in count(1))
    folder = next(folder for folder in folders if not root.child(folder).exists())
    for path in paths:
        tick()
        move_entry(root, f"work/{path}", f"{folder}/{path}")
    return paths, folder


def _list_pieces(
    spec: GroupSpec,
    root: LocalFolder,
    start: LastStart,
    open_inodes: Collection[int],
    tick: TickCallback,
) -> list[_Piece]:
    """Return what the job has written in ``work/``, apart from logs and whatever holds a model."""
    code = {part for name in list_bundle(spec.bundle_url) for part in (name, *name.parents)}
    groups: dict[str, dict[str, os.stat_result]] = defaultdict(dict)
    tops: dict[str, set[str]] = defaultdict(set)
    for name, info in _list_plain_files(root, "work", tick).items():
        path = PurePosixPath(name).relative_to("work")
        # A script may check for any of its new folders, so the outermost one counts.
        top = next(
            (part for part in (*reversed(path.parents[:-1]), path) if part not in code), None
        )
        # Scripts that make predictions go on after those that they have finished.
        if _is_output(spec, name):
            top = path if info.st_ino in open_inodes else None
        if top and not _LOG_WORDS.search(str(path)):
            group = re.sub(r"\d+", "#", str(top))
            groups[group][name] = info
            tops[group].add(str(top))
    fetched_after = math.inf if local_path(spec.storage_url) else start.ended_at or start.began_at
    return [
        _describe_piece(root, tops[group], files, open_inodes, fetched_after)
        for group, files in groups.items()
        if not any(map(_is_model_file, files))
    ]


def _describe_piece(
    root: LocalFolder,
    paths: set[str],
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
    is_single_file = len(files) == 1 and oldest.removeprefix("work/") in paths
    is_renamed = written_at[oldest] > files[oldest].st_mtime  # into place, once it was complete
    return _Piece(
        paths,
        min(read_birth_time(f"{root.url}/{oldest}") or math.inf, written_at[oldest]),
        max(written_at.values()),
        is_open=any(info.st_ino in open_inodes for info in files.values()),
        may_be_cut_off=not is_single_file
        or (files[oldest].st_size > MARKER_BYTES and not is_renamed),
    )
