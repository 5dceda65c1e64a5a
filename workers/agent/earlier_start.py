"""Copies a start's results to ``earlier-start/``, so that a script that starts over loses none.

Call these functions only while no rank runs. They block, and raise the errors of the disk.
"""

import contextlib
import json
import os
import re
import stat
from collections.abc import Collection
from pathlib import Path

from keepstep.common.file_formats import is_complete_file
from keepstep.state.model_files import SUFFIXES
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
    walk_files,
)
from workers.storage.folders import LocalFolder, read_small_file

RECORD = "start.json"  # says how long the start ran whose results are kept
_MODEL_SUFFIXES = (*SUFFIXES, ".msgpack", ".joblib", ".pickle", ".onnx", ".gguf", ".hdf5", ".eqx")
_MODEL_NAMES = re.compile(
    r"checkpoint|ckpt|/state(\.\w+)?$|(?<![a-z])(model|weights|best)(?![a-z])[^/]*$", re.IGNORECASE
)
_DATA_NAMES = re.compile(r"cache|data|token|feature|(train|val|test)\w*\.bin$", re.IGNORECASE)
_TOKENIZER_NAMES = re.compile(r"(tokenizer|vocab|bpe|spm|piece)[^/]*$", re.IGNORECASE)


def is_model_file(name: str) -> bool:
    """Return whether a file's name says so, or else its suffix. Caches have the same suffixes."""
    if _MODEL_NAMES.search(name):
        return not _TOKENIZER_NAMES.search(name)
    return name.endswith(_MODEL_SUFFIXES) and not _DATA_NAMES.search(name)


def list_plain_files(root: LocalFolder, top: str, tick: TickCallback) -> dict[str, os.stat_result]:
    files = {}
    for name, info in walk_files(root, top, skips_caches=True):
        tick()
        if stat.S_ISREG(info.st_mode) and not is_below(name, GIT_FOLDER):
            files[name] = info
    return files


def is_output(spec: GroupSpec, name: str) -> bool:
    return any(is_below(name, f"work/{path}") for path in spec.outputs.values())


def find_results(
    spec: GroupSpec, home: Path, start: LastStart, tick: TickCallback
) -> dict[str, os.stat_result]:
    """Return the outputs and model files to keep. There are none if an earlier start ran longer."""
    root = LocalFolder(home, home)
    is_written = make_written_test(root)
    results = {
        name: info
        for top in ("work", "saved")
        for name, info in list_plain_files(root, top, tick).items()
        if is_written(info) and (is_model_file(name) or is_output(spec, name))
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
