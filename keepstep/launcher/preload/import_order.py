"""Notices in a rank that the program sets a variable that a preloaded library has already read.

The program's source does not show what Hydra or an installed package sets. So we compare the
variables when the program gets to its own import of the library.
"""

from __future__ import annotations

import builtins
import importlib
import os
import sys
from collections.abc import Callable, Collection, Mapping
from functools import wraps
from typing import Any

from keepstep.launcher.preload.cold_start import READ_AT_IMPORT, READ_LATER
from keepstep.launcher.preload.side_effects import ARGV
from keepstep.patches.python import IMPORT_ORDER
from keepstep.rank.claim import has_joined

# The imports of scikit-learn and threadpoolctl set these two. They work around crashes, and change
# no result.
_IGNORED = READ_LATER | {"KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK"}


def _read_variables_and_argv() -> dict[str, str]:
    return {**os.environ, ARGV: repr(sys.argv[1:])}


class ImportWatch:
    """Notices variables that the program sets before it imports a preloaded library.

    ``reads`` has the variables that each library has read during its preload. A library or
    framework is "awaited" until the program imports it. ``missed`` is called with a variable that
    has changed by then, and with the imported name.
    """

    def __init__(
        self, reads: Mapping[str, Collection[str]], missed: Callable[[str, str], None]
    ) -> None:
        # Await the preloaded frameworks, but not NumPy. The first awaited import ends the watch for
        # all frameworks, and a program may import NumPy, then set a variable, then import torch.
        frameworks = {
            name for names in READ_AT_IMPORT.values() for name in names if name in sys.modules
        } - {"numpy"}
        self._framework_prefixes = tuple(
            prefix for prefix, names in READ_AT_IMPORT.items() if frameworks.intersection(names)
        )
        self._awaited_frameworks = frameworks
        self._reads_by_awaited_library = dict(reads)
        self._on_missed_variable = missed
        self._initial_variables = _read_variables_and_argv()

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
                self._check_variables_at_import({name, package, *members})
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

    def _check_variables_at_import(self, names: set[str]) -> None:
        """If ``names`` has an awaited module, report the changed variables that it has missed.

        For a library, we know which variables its preload has read. For a framework, we know only
        the prefixes of their names. Each module is checked only once.
        """
        libraries = names & self._reads_by_awaited_library.keys()
        reached = libraries or names & self._awaited_frameworks
        if not reached:
            return
        # Libraries share modules, and a shared module's reads are recorded only for the library
        # that was preloaded first. So the reads of all awaited libraries count.
        read_by_libraries: set[str] = set()
        if libraries:
            read_by_libraries.update(*self._reads_by_awaited_library.values())
        # Frameworks are checked only until the program calls ``keepstep.start`` or joins a process
        # group.
        checks_frameworks = self._awaited_frameworks and not has_joined()
        prefixes = self._framework_prefixes if checks_frameworks else ()
        self._awaited_frameworks = set()  # a library imports its framework too
        self._reads_by_awaited_library = {
            library: variables
            for library, variables in self._reads_by_awaited_library.items()
            if library not in names
        }
        differences = _read_variables_and_argv().items() ^ self._initial_variables.items()
        changed = {variable for variable, _ in differences} - _IGNORED
        for variable in sorted(changed):
            if variable in read_by_libraries or variable.startswith(prefixes):
                self._on_missed_variable(variable, min(reached))
