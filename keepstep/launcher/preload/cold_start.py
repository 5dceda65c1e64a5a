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

_ALL_FRAMEWORKS = FRAMEWORKS.values()
_LIBRARIES = ("numpy", *(library for row in _ALL_FRAMEWORKS for library in row.read_at_import))
_ALSO_IMPORTED_BY = {
    library: ("numpy", *row.read_at_import)
    for row in _ALL_FRAMEWORKS
    for library in row.read_at_import
}
# For each prefix of a variable's name: the libraries that read it while they are imported.
READ_AT_IMPORT: dict[str, tuple[str, ...]] = {
    **dict.fromkeys(
        ("OMP_", "MKL_", "KMP_", "GOMP_", "OPENBLAS_", "BLIS_", "NUMEXPR_", "DNNL_", "ONEDNN_"),
        _LIBRARIES,
    ),
    **{
        prefix: (library,)
        for row in _ALL_FRAMEWORKS
        for library, prefixes in row.read_at_import.items()
        for prefix in prefixes
    },
    "NPY_": ("numpy",),
}
READ_LATER = {name for row in _ALL_FRAMEWORKS for name in row.read_later}


def cold_start_reason(
    program: PythonProgram, loaded: Mapping[str, ModuleType], environment: Mapping[str, str]
) -> str | None:
    """Return why the program needs a new interpreter, as a clause, or None if a fork will do.

    ``loaded``: the launcher's ``sys.modules``.
    """
    unbuffered = getattr(sys.stdout, "write_through", False)
    # A fork cannot apply Python's options. The exception is -u, for which ``strip`` leaves nothing:
    # if the launcher's output is already unbuffered, a fork inherits that.
    flags = [flag for flag in program.flags if flag.strip("-u") or not unbuffered]
    if flags:
        return f"the command passes {' '.join(flags)} to Python"
    folders = program_folders(program, environment)
    return find_shadowed_module(folders, loaded) or _find_variable_set_too_late(
        program, folders, loaded, environment
    )


def program_folders(program: PythonProgram, environment: Mapping[str, str]) -> list[str]:
    """Return the folders in which the program finds its own modules."""
    first_entry = program.first_path_entry()
    folders = [] if first_entry is None else [first_entry]
    folders += filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    return [os.path.abspath(folder) for folder in folders]


def find_shadowed_module(folders: list[str], loaded: Mapping[str, ModuleType]) -> str | None:
    """Look for a loaded module that a new interpreter would import from ``folders`` instead.

    Return a clause about it for the user, or None.
    """
    for name, module in list(loaded.items()):
        spec = getattr(module, "__spec__", None)
        # Skip submodules, aliases, and the modules that Python does not look for on the path.
        if (
            "." in name
            or spec is None
            or spec.name != name
            or spec.loader in (BuiltinImporter, FrozenImporter)
        ):
            continue
        local_spec = PathFinder.find_spec(name, folders)
        # A folder without __init__.py has the lowest priority.
        if local_spec is None or local_spec.loader is None or local_spec.origin is None:
            continue
        if spec.origin is None or os.path.realpath(local_spec.origin) != os.path.realpath(
            spec.origin
        ):
            return (
                f"{os.path.relpath(local_spec.origin)} has the same name as a module that KeepStep "
                "preloads; rename it to start faster"
            )
    return None


def _find_variable_set_too_late(
    program: PythonProgram,
    folders: list[str],
    loaded: Mapping[str, ModuleType],
    environment: Mapping[str, str],
) -> str | None:
    """Look for a variable that the program sets before it imports a library that reads it.

    If that library is already ``loaded``, a fork would ignore the variable. Return a clause about
    it for the user, or None.
    """
    imported: set[str] = set()  # the libraries that the program has surely imported so far
    # The scan yields the program's imports and its changes of the environment, in their order.
    for kind, name, value, file, line in ImportScan(folders).read_program(program):
        if kind in IMPORTS:
            # A late import does not count: it is inside a function, so it may run after the code
            # that follows it. An import of a framework also loads libraries such as NumPy.
            if kind != "late import":
                imported |= {name, *_ALSO_IMPORTED_BY.get(name, ())}
            continue
        # The action sets the variable ``name``. That is harmless if the value stays the same, as
        # with ``setdefault``, or if libraries need the variable only after their import.
        keeps_value = environment.get(name) == value or (kind == "default" and name in environment)
        if keeps_value or name in READ_LATER:
            continue
        for reader in _libraries_that_read(name):
            if reader in loaded and reader not in imported:
                where = os.path.relpath(file) if file else "the command"
                return (
                    f"{where}:{line} sets {name} before it imports {reader}; "
                    "set it in `env` of the job instead to start faster"
                )
    return None


def _libraries_that_read(variable: str) -> tuple[str, ...]:
    """Return the libraries that read an environment variable while they are imported."""
    for prefix, libraries in READ_AT_IMPORT.items():
        if variable.startswith(prefix):
            return libraries
    return ()
