"""Decide whether a program needs a new interpreter, because it would notice the modules that the
launcher has already imported.

We decide once, before the first rank starts. Two things need one: Python options, and a module of
the program with the name of a loaded one. ``import_order`` watches for the rest while a rank runs.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder
from types import ModuleType

from keepstep.launcher.command.program import PythonProgram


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
    return find_shadowed_module(program_folders(program, environment), loaded)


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
