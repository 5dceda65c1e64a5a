"""Finds what a job in a subfolder of a repository uses of the folders above, which stay behind."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from pathlib import Path

MAX_SOURCE_BYTES = 256 * 1024
SOURCE_SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".toml")
_IMPORT = re.compile(rb"(?:^[ \t]*(?:from|import)| -m) +(\w+)", re.MULTILINE)
_PATH_ABOVE = re.compile(rb"(?<![\w./])((?:\.\./){1,20})(\w[\w.-]*)")


def find_used_above(root: Path, uploaded: Collection[Path]) -> dict[str, list[str]]:
    """Return the paths above ``root`` that its files import or name, by a text with the remedy."""
    folder = root.resolve()
    top = next(
        (path for path in (folder, *folder.parents) if os.path.exists(path / ".git")), folder
    )
    levels = ["../" * (depth + 1) for depth in range(len(folder.relative_to(top).parts))]
    sources = [path for path in uploaded if levels and path.suffix in SOURCE_SUFFIXES]
    modules: set[str] = set()
    paths: set[str] = set()
    for source in sources:
        with source.open("rb") as file:
            text = file.read(MAX_SOURCE_BYTES)
        modules.update(name.decode() for name in _IMPORT.findall(text))
        paths.update(b"".join(parts).decode() for parts in _PATH_ABOVE.findall(text))
    own_modules = {name for path in sources for name in (path.stem, path.parent.name)}
    used = {path for path in paths if f"{os.path.dirname(path)}/" in levels}
    used = {path for path in used if os.path.exists(folder / path)}
    used |= {
        level + module
        for module in modules - own_modules - {"keepstep"}
        for level in levels
        if os.path.isfile(folder / f"{level}{module}.py")
        or any(folder.glob(f"{level}{module}/*.py"))
    }
    if not used:
        return {}
    common = max((os.path.dirname(path) for path in used), key=len)
    subfolder = folder.relative_to((folder / common).resolve()).as_posix()
    remedy = (
        "outside the uploaded folder, but your code uses it. To upload it, "
        f"set `working_dir: {common}` and begin the command with `cd {subfolder} &&`"
    )
    return {remedy: sorted(used)}
