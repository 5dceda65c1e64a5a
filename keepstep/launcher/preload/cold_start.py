"""Decide whether a program needs a new interpreter, because it would notice the modules that the
launcher has already imported.

We decide once, before the first rank starts. Three things need one: Python options, a module of the
program with the name of a loaded one, and a variable that the program sets before it imports the
library that reads it. If in doubt, the answer is yes: that is slower but never wrong.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder
from types import ModuleType

from keepstep.command.import_scan import IMPORTS, ImportScan
from keepstep.command.program import PythonProgram
from keepstep.frameworks.registry import FRAMEWORKS

_ROWS = FRAMEWORKS.values()
_LIBRARIES = ("numpy", *(library for row in _ROWS for library in row.read_at_import))
_BRINGS = {
    library: ("numpy", *row.read_at_import) for row in _ROWS for library in row.read_at_import
}
# By the begin of a variable's name: the libraries that read it while they are imported.
READ_AT_IMPORT: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(
        ("OMP_", "MKL_", "KMP_", "GOMP_", "OPENBLAS_", "BLIS_", "NUMEXPR_", "DNNL_", "ONEDNN_"),
        _LIBRARIES,
    ),
    **{
        prefix: (library,)
        for row in _ROWS
        for library, prefixes in row.read_at_import.items()
        for prefix in prefixes
    },
    "NPY_": ("numpy",),
}
READ_LATER = {name for row in _ROWS for name in row.read_later}


def cold_start_reason(
    program: PythonProgram, loaded: Mapping[str, ModuleType], environment: Mapping[str, str]
) -> str | None:
    """Return what a fork would get wrong, as part of a sentence; None if nothing.

    ``loaded``: the launcher's ``sys.modules``.
    """
    unbuffered = getattr(sys.stdout, "write_through", False)
    flags = [flag for flag in program.flags if flag.strip("-u") or not unbuffered]
    if flags:
        return f"the command passes {' '.join(flags)} to Python"
    folders = program_folders(program, environment)
    return find_shadowed_module(folders, loaded) or _sets_too_late(
        program, folders, loaded, environment
    )


def program_folders(program: PythonProgram, environment: Mapping[str, str]) -> list[str]:
    """Return the folders in which the program finds its own modules."""
    first = program.path0()
    given = environment.get("PYTHONPATH", "").split(os.pathsep)
    return [
        os.path.abspath(folder)
        for folder in ([first] if first is not None else []) + [one for one in given if one]
    ]


def find_shadowed_module(folders: list[str], loaded: Mapping[str, ModuleType]) -> str | None:
    """Find a loaded module for which a new interpreter would import a different file."""
    for name, module in list(loaded.items()):
        spec = getattr(module, "__spec__", None)
        if (
            "." in name
            or spec is None
            or spec.name != name
            or spec.loader in (BuiltinImporter, FrozenImporter)
        ):
            continue
        found = PathFinder.find_spec(name, folders)
        # A folder without __init__.py has the lowest priority.
        if found is None or found.loader is None or found.origin is None:
            continue
        if spec.origin is None or os.path.realpath(found.origin) != os.path.realpath(spec.origin):
            return (
                f"{os.path.relpath(found.origin)} has the same name as a module that KeepStep "
                "preloads; rename it to start faster"
            )
    return None


def _sets_too_late(
    program: PythonProgram,
    folders: list[str],
    loaded: Mapping[str, ModuleType],
    environment: Mapping[str, str],
) -> str | None:
    """Find a variable that the program sets before it imports the library that reads it."""
    imported: set[str] = set()
    for kind, name, value, file, line in ImportScan(folders).read_program(program):
        if kind in IMPORTS:
            imported |= set() if kind == "late import" else {name, *_BRINGS.get(name, ())}
            continue
        readers = next(
            (readers for begin, readers in READ_AT_IMPORT.items() if name.startswith(begin)), ()
        )
        no_change = environment.get(name) == value or (kind == "default" and name in environment)
        reader = next((one for one in readers if one in loaded and one not in imported), None)
        if reader is not None and not no_change and name not in READ_LATER:
            where = os.path.relpath(file) if file else "the command"
            return (
                f"{where}:{line} sets {name} before it imports {reader}; "
                "set it in `env` of the job instead to start faster"
            )
    return None
