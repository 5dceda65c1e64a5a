"""How KeepStep checks, applies and turns off a patch."""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import wraps
from operator import attrgetter
from pathlib import Path
from typing import Any

from keepstep.protocol.notes import leave_note
from keepstep.reasons import EventReason

OPTIONAL_PATCHES_VARIABLE = "KEEPSTEP_OPTIONAL_PATCHES"  # "0" turns them all off
_REQUIREMENT = re.compile(r"([\w.]+)(?:\(([^)]*)\))?")
_ABSENT: Any = object()


class PatchMismatch(Exception):
    """The installed version of a library lacks something that a patch needs."""


@dataclass(eq=False)
class Patch:
    """One purpose for which KeepStep replaces functions of a library, or uses its private names.

    An optional patch turns itself off if it fails. Any other one raises, and its caller lowers the job's protection.
    """

    name: str  # "library.purpose", with the library's import name
    reason: str  # what it buys, as a phrase that can follow "KeepStep cannot"
    # By class or module: its names, with spaces between them. A name may be a dotted path, and may list parameters: "fit(model, data)".
    needs: Mapping[str, str] = field(default_factory=dict)
    optional: bool = False
    has_failed: bool = field(default=False, init=False)

    @property
    def is_on(self) -> bool:
        return not self.optional or not (self.has_failed or os.environ.get(OPTIONAL_PATCHES_VARIABLE) == "0")

    def check(self, **owners: Any) -> None:
        """Raise PatchMismatch unless each object has what ``needs`` lists under its keyword."""
        for kind, owner in owners.items():
            for requirement in _REQUIREMENT.finditer(self.needs[kind]):
                parameters = re.findall(r"\w+", requirement[2] or "")
                if not _has(owner, requirement[1], parameters):
                    raise self._mismatch(f"{kind}.{requirement[0]}")

    def attempt(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Return the result of a function that installs or uses this patch. None if an optional patch is off, or fails now."""
        if not self.is_on:
            return None
        try:
            return function(*args, **options)
        except Exception as error:
            if not self.optional:
                raise
            self._turn_off(error)
            return None

    def wrap(self, owner: Any, **wrappers: Callable[..., Any]) -> ExitStack:
        """Wrap functions of a module, a class or an object. Each wrapper gets the original function, and then the call's arguments.

        Close the result to undo it. If the wrapper of an optional patch fails, the caller still gets the original's result.
        """
        undo: ExitStack | None = self.attempt(self._wrap_all, owner, wrappers)
        return undo or ExitStack()

    def replace(self, owner: Any, **values: Any) -> ExitStack:
        """Set attributes. Close the result to undo it. If the script sets one meanwhile, the script's value stays."""
        undo = ExitStack()
        if self.is_on:
            for name, value in values.items():
                undo.callback(_put_back, owner, name, value, vars(owner).get(name, _ABSENT))
                setattr(owner, name, value)
        return undo

    def _wrap_all(self, owner: Any, wrappers: Mapping[str, Callable[..., Any]]) -> ExitStack:
        for name in wrappers:
            if not hasattr(owner, name):
                raise self._mismatch(name)
        return self.replace(owner, **{name: self._bind(wrapper, getattr(owner, name)) for name, wrapper in wrappers.items()})

    def _bind(self, wrapper: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def patched(*args: Any, **options: Any) -> Any:
            if not self.optional:
                return wrapper(original, *args, **options)
            if not self.is_on:
                return original(*args, **options)
            call = _RecordedCall(original)
            try:
                return wrapper(call, *args, **options)
            except Exception as error:
                if call.has_raised:
                    raise
                self._turn_off(error)
            return original(*args, **options) if call.result is _ABSENT else call.result

        return patched

    def _mismatch(self, missing: str) -> PatchMismatch:
        library = self.name.partition(".")[0]
        version = getattr(sys.modules.get(library), "__version__", "in this version")
        return PatchMismatch(f"{library} {version} has no {missing}")

    def _turn_off(self, error: Exception) -> None:
        self.has_failed = True
        text = f"KeepStep cannot {self.reason}, because its patch {self.name} failed with {error!r}. Training goes on without it"
        print(f"keepstep: {text}", file=sys.stderr, flush=True)
        if shm := os.environ.get("KEEPSTEP_SHM"):
            leave_note(Path(shm), int(os.environ.get("KEEPSTEP_RANK", 0)), EventReason.UNTESTED_VERSION, self.name, text)


class _RecordedCall:
    """Calls a function and keeps the outcome, so that a failed wrapper neither repeats the call nor hides its error."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__ = function
        self.result = _ABSENT
        self.has_raised = False

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        self.has_raised = True
        self.result = self.__wrapped__(*args, **options)
        self.has_raised = False
        return self.result


def _has(owner: Any, path: str, parameters: list[str]) -> bool:
    try:
        found = attrgetter(path)(owner)
    except AttributeError:
        return False
    return not parameters or inspect.signature(found).parameters.keys() >= set(parameters)


def _put_back(owner: Any, name: str, ours: Any, before: Any) -> None:
    if vars(owner).get(name, _ABSENT) is not ours:
        return
    if before is _ABSENT:
        delattr(owner, name)
    else:
        setattr(owner, name, before)
