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
from collections.abc import Mapping
from hashlib import blake2b
from itertools import islice
from pathlib import Path, PosixPath
from typing import Any

from keepstep.launcher.preload.side_effects import find_classes, find_path_holders

# Imports look for such files in the current folder, for example matplotlibrc.
SETTINGS_FILES = (".env*", "*rc")
PACKAGE_FILES = ("*-info", "*.pth", "*customize", "*customize.py")  # in a folder of the module path
MODULE_FILES = ("*.py", "*.so", "*/__init__.py")  # libraries remember which optional modules exist
# That we compare of a file, and of a folder.
SETTINGS_BYTES = 2**16
MOST_SETTINGS = 100


class RememberedPaths:
    """The paths below ``cwd`` and ``tmp`` that Python's objects hold, such as that of torch's
    compile cache.

    ``places``: (dict, list or class, key, path). ``is_movable``: no path below ``cwd`` is in
    another place, such as a tuple.
    """

    def __init__(self, cwd: str, tmp: str) -> None:
        for folder in [folder for folder in sys.path_importer_cache if is_below(str(folder), cwd)]:
            del sys.path_importer_cache[folder]
        importlib.invalidate_caches()
        gc.unfreeze()
        gc.collect()
        holders = list(find_path_holders(cwd, tmp))
        classes = find_classes()
        self.places: list[tuple[Any, Any, str | Path]] = []
        self.is_movable = True
        # Our own argument, and the keys of the import system's caches.
        harmless = set(map(id, (cwd, *sys.path)))
        for holder, paths in holders:
            container = (
                holder if isinstance(holder, dict | list) else getattr(holder, "__dict__", None)
            )
            items = (
                enumerate(container)
                if isinstance(container, list)
                else container.items()
                if isinstance(container, dict)
                else ()
            )
            place = classes.get(id(container), container)
            found = [
                (place, key, value)
                for key, value in items
                if type(value) in (str, PosixPath) and value in paths
            ]
            self.places += found
            if len(found) < len(paths) and any(
                cwd in str(path) for path in paths if id(path) not in harmless
            ):
                self.is_movable = False
        self.cwd = cwd
        self.tmp = tmp
        self._targets = {cwd: cwd, tmp: tmp}
        self._made = [folder for folder, _, _ in os.walk(tmp)]

    def move(self, cwd: str, tmp: str) -> None:
        """Change all remembered paths, and make the temporary folders that the imports have made.

        Raises OSError.
        """
        self._targets = {self.cwd: cwd, self.tmp: tmp}
        for container, key, path in self.places:
            moved = type(path)(self.translate(str(path)))
            if isinstance(container, type):
                # Python caches a class's attributes, so a write to its dict would not show.
                setattr(container, key, moved)
            else:
                container[key] = moved
        for folder in self._made:
            os.makedirs(self.translate(folder), 0o700, exist_ok=True)

    def translate(self, text: str) -> str:
        """Return ``text`` with the folders of the last ``move``."""
        return re.sub(
            rf"({re.escape(self.tmp)}|{re.escape(self.cwd)})(?![\w.-])",
            lambda match: self._targets[match[0]],
            text,
        )


def is_below(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")


def list_packages(path: list[str]) -> set[str]:
    """Return what shows that something is installed in these folders."""
    return {
        str(entry)
        for folder in path
        for pattern in PACKAGE_FILES
        for entry in Path(folder).glob(pattern)
    }


def describe_current_folder() -> set[str]:
    """Return what an import may find in the current folder, without that folder's name.

    Raises OSError.
    """
    files = [file for pattern in SETTINGS_FILES for file in Path().glob(pattern) if file.is_file()]
    own_path = [
        os.path.relpath(folder) for folder in sys.path if is_below(str(folder), os.getcwd())
    ]
    modules = {
        str(file)
        for folder in own_path
        for pattern in MODULE_FILES
        for file in Path(folder).glob(pattern)
    }
    return set(map(_describe_file, files)) | list_packages(own_path) | modules


def describe_relative_paths(env: Mapping[str, str]) -> dict[str, str]:
    """Return what each variable leads to if it is a relative path, which may be something else in
    another job's folder.
    """
    found = {}
    for name, value in env.items():
        if not value or os.path.isabs(value):
            continue
        target = os.path.realpath(value)
        if not is_below(target, os.getcwd()):
            found[name] = target
            continue
        with contextlib.suppress(OSError):
            paths = (
                islice(Path(value).iterdir(), MOST_SETTINGS)
                if os.path.isdir(value)
                else [Path(value)]
            )
            files = sorted(filter(os.path.isfile, paths))
            if files:
                found[name] = " ".join(map(_describe_file, files))
    return found


def _describe_file(file: Path) -> str:
    with open(file, "rb") as opened:
        return f"{file} {file.stat().st_size} {blake2b(opened.read(SETTINGS_BYTES)).hexdigest()}"
