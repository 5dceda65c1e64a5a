"""Find what imports remember of the current and the temporary folder, and move it to the folders of
another job.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import re
import sys
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import islice
from pathlib import Path, PosixPath
from typing import Any

from keepstep.launcher.preload.side_effects import find_classes, find_path_holders

# Imports look for such files in the current folder, for example matplotlibrc.
SETTINGS_FILES = (".env*", "*rc")
PACKAGE_FILES = ("*-info", "*.pth", "*customize", "*customize.py")  # in a folder of the module path
MODULE_FILES = ("*.py", "*.so", "*/__init__.py")  # libraries remember which optional modules exist
# We compare only so many bytes of a settings file, and so many entries of a folder.
SETTINGS_BYTES = 2**16
MOST_SETTINGS = 100


class RememberedPaths:
    """The paths below ``cwd`` and ``tmp`` that objects in this process remember from imports.

    An example is the path of torch's compile cache. ``move`` rewrites them for another job.

    ``places`` has a (dict, list or class; key; path) for each path that can be rewritten.
    ``is_movable`` is false if a path below ``cwd`` is held elsewhere, such as in a tuple.
    """

    def __init__(self, cwd: str, tmp: str) -> None:
        # Drop the import system's caches for the job's folder, so that their paths need not move.
        for folder in [folder for folder in sys.path_importer_cache if is_below(str(folder), cwd)]:
            del sys.path_importer_cache[folder]
        importlib.invalidate_caches()
        # ``find_path_holders`` asks the garbage collector for the objects that hold such paths. The
        # collector hides objects after ``gc.freeze``, and would list garbage, so deal with both.
        gc.unfreeze()
        gc.collect()
        holders = list(find_path_holders(cwd, tmp))
        classes = find_classes()
        self.places: list[tuple[Any, Any, str | Path]] = []
        self.is_movable = True
        # These need not move: our own argument, and the keys of the import system's caches.
        harmless_ids = set(map(id, (cwd, *sys.path)))
        for holder, paths in holders:
            container = (
                holder if isinstance(holder, dict | list) else getattr(holder, "__dict__", None)
            )
            # If the dict holds a class's attributes, ``move`` must write to the class.
            place = classes.get(id(container), container)
            writable_places = [
                (place, key, value)
                for key, value in _iter_items(container)
                if type(value) in (str, PosixPath) and value in paths
            ]
            self.places += writable_places
            has_unwritable_path = len(writable_places) < len(paths)
            if has_unwritable_path and any(
                cwd in str(path) for path in paths if id(path) not in harmless_ids
            ):
                self.is_movable = False
        self.cwd = cwd
        self.tmp = tmp
        self._new_by_old_folder = {cwd: cwd, tmp: tmp}
        self._tmp_subfolders = [folder for folder, _, _ in os.walk(tmp)]

    def move(self, cwd: str, tmp: str) -> None:
        """Change all remembered paths, and make the temporary folders that the imports have made.

        Raises OSError.
        """
        self._new_by_old_folder = {self.cwd: cwd, self.tmp: tmp}
        for container, key, path in self.places:
            moved = type(path)(self.translate(str(path)))
            if isinstance(container, type):
                # Python caches a class's attributes, so a write to its dict would not show.
                setattr(container, key, moved)
            else:
                container[key] = moved
        for folder in self._tmp_subfolders:
            os.makedirs(self.translate(folder), 0o700, exist_ok=True)

    def translate(self, text: str) -> str:
        """Return ``text`` with the original folders replaced by those of the last ``move``."""
        # The lookahead skips a longer name that only begins like the folder.
        return re.sub(
            rf"({re.escape(self.tmp)}|{re.escape(self.cwd)})(?![\w.-])",
            lambda match: self._new_by_old_folder[match[0]],
            text,
        )


def _iter_items(container: object) -> Iterable[tuple[Any, Any]]:
    """Return the (index, value) pairs of a list, the items of a dict, or nothing."""
    if isinstance(container, list):
        return enumerate(container)
    if isinstance(container, dict):
        return container.items()
    return ()


def is_below(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")


def list_packages(path: list[str]) -> set[str]:
    """Return the entries in these folders that show an installation, such as ``*.dist-info``."""
    return {
        str(entry)
        for folder in path
        for pattern in PACKAGE_FILES
        for entry in Path(folder).glob(pattern)
    }


def describe_current_folder() -> set[str]:
    """Describe what an import may find in the current folder: settings, packages and modules.

    The result lacks the folder's name, so that it can be compared between jobs. Raises OSError.
    """
    settings_files = [
        file for pattern in SETTINGS_FILES for file in Path().glob(pattern) if file.is_file()
    ]
    local_path_entries = [
        os.path.relpath(folder) for folder in sys.path if is_below(str(folder), os.getcwd())
    ]
    modules = {
        str(file)
        for folder in local_path_entries
        for pattern in MODULE_FILES
        for file in Path(folder).glob(pattern)
    }
    return set(map(_describe_file, settings_files)) | list_packages(local_path_entries) | modules


def describe_relative_paths(env: Mapping[str, str]) -> dict[str, str]:
    """Describe what each variable would lead to as a relative path from the current folder.

    The same value may lead to something else in another job's folder, so we compare these
    descriptions between jobs. For a target outside the folder, the description is its path. For one
    inside, it has the sizes and hashes of its files. A variable that leads to no file there, such
    as one that is not a path at all, gets no entry.
    """
    descriptions = {}
    for name, value in env.items():
        if not value or os.path.isabs(value):
            continue
        target = os.path.realpath(value)
        if not is_below(target, os.getcwd()):
            descriptions[name] = target
            continue
        with contextlib.suppress(OSError):
            paths = (
                islice(Path(value).iterdir(), MOST_SETTINGS)
                if os.path.isdir(value)
                else [Path(value)]
            )
            files = sorted(filter(os.path.isfile, paths))
            if files:
                descriptions[name] = " ".join(map(_describe_file, files))
    return descriptions


def _describe_file(file: Path) -> str:
    with open(file, "rb") as opened:
        return f"{file} {file.stat().st_size} {blake2b(opened.read(SETTINGS_BYTES)).hexdigest()}"
