"""Decides whether a program needs a new interpreter, because it would notice the preloaded modules.

Two reasons show before the first rank starts: Python options, and a module of the program with the
name of a loaded one.

The third shows only in a rank: the program changes what a preloaded library has already read. That
is a variable, the program's arguments or the module path. We compare them when the program gets to
its own import of the library.
"""

from __future__ import annotations

import builtins
import importlib
import os
import sys
from collections.abc import Callable, Collection, Mapping
from functools import wraps
from importlib.machinery import BuiltinImporter, FrozenImporter, PathFinder
from itertools import islice, takewhile
from types import ModuleType
from typing import Any

from keepstep.frameworks.registry import BASES
from keepstep.launcher.command.program import PythonProgram
from keepstep.launcher.preload.side_effects import ARGV
from keepstep.patches.launching import IMPORT_ORDER
from keepstep.run.claim import has_joined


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


MODULE_PATH = "sys.path"  # reported like a variable
_MATH_PREFIXES = (
    "OMP_",
    "MKL_",
    "KMP_",
    "GOMP_",
    "OPENBLAS_",
    "BLIS_",
    "NUMEXPR_",
    "DNNL_",
    "ONEDNN_",
)
# Native code reads variables too, which we cannot record. So for NumPy and the frameworks, we go by
# the prefixes of their names.
_PREFIXES_BY_FRAMEWORK = {
    "numpy": (*_MATH_PREFIXES, "NPY_"),
    **{
        module: (*_MATH_PREFIXES, *prefixes)
        for row in BASES.values()
        for module, prefixes in row.read_at_import.items()
    },
}
_SCANNED_PREFIXES = ("FSSPEC_",)  # fsspec goes through all variables, which we do not record
_IGNORED = {
    *(name for row in BASES.values() for name in row.read_later),
    # Scripts often set these first, and libraries hardly need them at import.
    "TOKENIZERS_PARALLELISM",
    "WANDB_PROJECT",
    "CUBLAS_WORKSPACE_CONFIG",
    "XLA_FLAGS",
    # The imports of scikit-learn and threadpoolctl set these two. They work around crashes, and
    # change no result.
    "KMP_DUPLICATE_LIB_OK",
    "KMP_INIT_AT_FORK",
}


def _read_variables_and_argv() -> dict[str, str]:
    return {**os.environ, ARGV: repr(sys.argv[1:])}


class ImportWatch:
    """Notices variables that the program sets before it imports a preloaded library.

    ``reads`` has the variables that each library has read during its preload. A library or
    framework is "awaited" until the program imports it. ``missed`` is called with a variable that
    has changed by then, and with the imported name. ``own_folder`` comes first on the program's
    module path, and the launcher has checked it.
    """

    def __init__(
        self,
        reads: Mapping[str, Collection[str]],
        own_folder: str | None,
        missed: Callable[[str, str], None],
    ) -> None:
        self._awaited_frameworks = _PREFIXES_BY_FRAMEWORK.keys() & sys.modules.keys()
        self._reads_by_awaited_library = dict(reads)
        self._on_missed_variable = missed
        self._initial_variables = _read_variables_and_argv()
        self._preloaded_count = len(sys.modules)
        self._last_folder = sys.path[-1]
        self._checked_folders = {own_folder, *sys.path}

    def install(self) -> None:
        if self._awaited_frameworks:
            # An import hook would not do, because Python skips those for a loaded module.
            self._wrap_import_function(builtins, "__import__")
            self._wrap_import_function(importlib, "import_module")

    def _wrap_import_function(self, owner: Any, attribute: str) -> None:
        """Replace an import function by one that checks the variables first.

        The original comes back once the program has imported everything that is awaited.
        """
        original = getattr(owner, attribute)

        def watched(name: str, *args: Any, **keywords: Any) -> Any:
            # An import statement calls __import__(name, globals, locals, fromlist, level).
            fromlist, level = args[2:] if len(args) == 4 else ((), 0)
            if not level:  # a relative import stays inside its package
                package = name.partition(".")[0]
                members = (f"{name}.{member}" for member in fromlist or ())
                self._check_import({name, package, *members})
            if not (self._reads_by_awaited_library or self._awaited_frameworks):
                # Nothing is awaited anymore. ``undo`` is set below, and puts the original back.
                undo.close()
            try:
                return original(name, *args, **keywords)
            except BaseException as error:
                # Drop this frame from the traceback.
                error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
                raise

        # Warnings, logging and torch.compile skip frames with such a name.
        watched.__code__ = watched.__code__.replace(
            co_filename="<frozen importlib._bootstrap, watched by KeepStep>"
        )
        undo = IMPORT_ORDER.replace(owner, **{attribute: wraps(original)(watched)})

    def _check_import(self, names: set[str]) -> None:
        """Report the changes that an import of ``names`` would see without the preload.

        Each awaited module is checked only once.
        """
        libraries = names & self._reads_by_awaited_library.keys()
        frameworks = names & self._awaited_frameworks
        if libraries:
            # Libraries share modules, and a shared module's reads are recorded only for the library
            # that was preloaded first. So the reads of all awaited libraries count.
            variables = set().union(*self._reads_by_awaited_library.values())
            prefixes = (*_SCANNED_PREFIXES, *self._list_prefixes(self._awaited_frameworks))
            self._report_changes(min(libraries), variables, prefixes)
            self._awaited_frameworks.clear()  # a library imports its framework too
            for library in libraries:
                del self._reads_by_awaited_library[library]
        elif frameworks == {"numpy"}:
            self._report_changes("numpy", (), self._list_prefixes(frameworks))
            self._awaited_frameworks.remove("numpy")
        elif frameworks:
            self._report_changes(min(frameworks), (), self._list_prefixes(self._awaited_frameworks))
            self._awaited_frameworks.clear()  # it imports NumPy, and TensorFlow imports Keras
        elif self._awaited_frameworks and "keepstep" in names:
            # ``keepstep.start`` would import the framework, and then it is too late to start over.
            self._report_changes("keepstep", (), self._list_prefixes(self._awaited_frameworks))

    def _list_prefixes(self, frameworks: Collection[str]) -> tuple[str, ...]:
        # ``keepstep.start`` and a process group set variables of their own, and need the framework.
        if has_joined():
            return ()
        return tuple(prefix for name in frameworks for prefix in _PREFIXES_BY_FRAMEWORK[name])

    def _report_changes(
        self, module: str, variables: Collection[str], prefixes: tuple[str, ...]
    ) -> None:
        differences = _read_variables_and_argv().items() ^ self._initial_variables.items()
        changed = {variable for variable, _ in differences} - _IGNORED
        for variable in sorted(changed):
            if variable in variables or variable.startswith(prefixes):
                self._on_missed_variable(variable, module)
        if self._has_shadowing_folder():
            self._on_missed_variable(MODULE_PATH, module)

    def _has_shadowing_folder(self) -> bool:
        """Return whether a new folder on the module path has its own version of a loaded module."""
        # A folder that the program has appended comes too late to replace an installed module.
        earlier_folders = takewhile(lambda folder: folder != self._last_folder, sys.path)
        new_folders = [folder for folder in earlier_folders if folder not in self._checked_folders]
        if not new_folders:
            return False
        self._checked_folders.update(new_folders)
        preloaded = dict(islice(sys.modules.copy().items(), self._preloaded_count))
        return find_shadowed_module(new_folders, preloaded) is not None
