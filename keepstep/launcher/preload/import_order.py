"""Notices in a rank that a preload has missed a variable, because the program sets it before its
own import of that library.

The program's source does not show what Hydra or an installed package sets. So we compare the
variables when the program gets to the import.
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


def _variables() -> dict[str, str]:
    return {**os.environ, ARGV: repr(sys.argv[1:])}


class ImportWatch:
    """Notices variables that the program sets before it imports a preloaded library.

    ``reads``: the variables that each preloaded name has read. ``missed`` gets the variable and the
    imported name.
    """

    def __init__(
        self, reads: Mapping[str, Collection[str]], missed: Callable[[str, str], None]
    ) -> None:
        frameworks = {
            name for names in READ_AT_IMPORT.values() for name in names if name in sys.modules
        } - {"numpy"}
        self._prefixes = tuple(
            prefix for prefix, names in READ_AT_IMPORT.items() if frameworks.intersection(names)
        )
        self._frameworks = frameworks
        self._awaited = dict(reads)
        self._missed = missed
        self._environment = _variables()

    def install(self) -> None:
        if self._frameworks:
            self._wrap(builtins, "__import__")  # no finder hears of a module that is loaded already
            self._wrap(importlib, "import_module")

    def _wrap(self, owner: Any, attribute: str) -> None:
        original = getattr(owner, attribute)

        def watched(name: str, *args: Any, **keywords: Any) -> Any:
            members, level = args[2:] if len(args) == 4 else ((), 0)
            if not level:
                self._reach(
                    {
                        name,
                        name.partition(".")[0],
                        *(f"{name}.{member}" for member in members or ()),
                    }
                )
            if not (self._awaited or self._frameworks):
                undo.close()
            try:
                return original(name, *args, **keywords)
            except BaseException as error:
                # Without this frame.
                error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
                raise

        # Warnings, logging and torch.compile skip frames with such a name.
        watched.__code__ = watched.__code__.replace(
            co_filename="<frozen importlib._bootstrap, watched by KeepStep>"
        )
        undo = IMPORT_ORDER.replace(owner, **{attribute: wraps(original)(watched)})

    def _reach(self, names: set[str]) -> None:
        reached = (libraries := names & self._awaited.keys()) or names & self._frameworks
        if not reached:
            return
        # Libraries share modules, and only the first preload shows what those read.
        read = set[str]().union(*self._awaited.values()) if libraries else set()
        prefixes = self._prefixes if self._frameworks and not has_joined() else ()
        self._frameworks, self._awaited = (
            set(),
            {name: each for name, each in self._awaited.items() if name not in names},
        )
        for variable in sorted(
            {name for name, _ in _variables().items() ^ self._environment.items()} - _IGNORED
        ):
            if variable in read or variable.startswith(prefixes):
                self._missed(variable, min(reached))
