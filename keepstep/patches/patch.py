"""How KeepStep checks, applies and turns off a patch."""

from __future__ import annotations

import inspect
import os
import re
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial, wraps
from operator import attrgetter
from pathlib import Path
from typing import Any

from keepstep.protocol.notes import leave_note
from keepstep.protocol.reasons import EventReason

OPTIONAL_PATCHES_VARIABLE = "KEEPSTEP_OPTIONAL_PATCHES"  # "0" turns them all off
_REQUIREMENT = re.compile(r"([\w.]+)(?:\(([^)]*)\))?")
_ABSENT: Any = object()
_failures: dict[str, str] = {}  # warnings by the name of their patch


class PatchMismatch(Exception):
    """The installed version of a library lacks something that a patch needs."""


@dataclass(eq=False)
class LibraryPatch:
    """One purpose for which KeepStep replaces functions of a library, or uses its private names.

    An optional patch turns itself off if it fails. Any other one raises, and its caller lowers the
    job's protection.
    """

    name: str  # "library.purpose", with the library's import name
    reason: str  # what it buys, as a phrase that can follow "KeepStep cannot"
    # By class or module: its names, with spaces between them. A name may be a dotted path, and may
    # list parameters: "fit(model, data)". Names that exist only at times cannot be checked. They
    # stand under the path of their source file, where a test looks for them.
    needs: Mapping[str, str] = field(default_factory=dict)
    optional: bool = False
    has_failed: bool = field(default=False, init=False)

    @property
    def is_on(self) -> bool:
        if not self.optional:
            return True
        return not self.has_failed and os.environ.get(OPTIONAL_PATCHES_VARIABLE) != "0"

    def check(self, **owners: Any) -> None:
        """Raise PatchMismatch unless each object has what ``needs`` lists under its keyword."""
        for kind, owner in owners.items():
            for requirement in _REQUIREMENT.finditer(self.needs[kind]):
                path, parameter_list = requirement.groups()
                parameters = re.findall(r"\w+", parameter_list or "")
                if not _has_member(owner, path, parameters):
                    raise self._make_mismatch_error(f"{kind}.{requirement.group()}")

    def fits(self, **owners: Any) -> bool:
        """Return whether ``check`` passes, for a caller that has a slower path."""
        try:
            self.check(**owners)
        except PatchMismatch:
            return False
        return True

    def attempt(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Return the result of a function that installs or uses this patch.

        None if an optional patch is off, or fails now.
        """
        if not self.is_on:
            return None
        try:
            return function(*args, **options)
        except Exception as error:
            if not self.optional:
                raise
            self.report_failure(error)
            return None

    def wrap(self, owner: Any, **wrappers: Callable[..., Any]) -> ExitStack:
        """Wrap functions of a module, a class or an object.

        Each wrapper gets the original function, and then the call's arguments. Close the result to
        undo it. If the wrapper of an optional patch fails, the caller still gets the original's
        result.
        """
        return self.decorate(
            owner,
            **{name: partial(self._apply_wrapper, wrapper) for name, wrapper in wrappers.items()},
        )

    def decorate(self, owner: Any, **decorators: Callable[[Any], Any]) -> ExitStack:
        """Like ``wrap``, for functions that must never be skipped, or must be fast.

        Each decorator returns the original's replacement.
        """
        return self.attempt(self._decorate_all, owner, decorators) or ExitStack()

    def replace(self, owner: Any, **values: Any) -> ExitStack:
        """Set attributes.

        Close the result to undo it. If the script sets one meanwhile, the script's value stays.
        """
        return self.attempt(_set_all, owner, values) or ExitStack()

    def swap(self, owner: Any, **fields: Any) -> ExitStack:
        """Like ``replace``, for the fields of an object that forbids assignments, as a DataLoader
        does.
        """
        undo = ExitStack()
        if self.is_on:
            undo.callback(vars(owner).update, {name: vars(owner)[name] for name in fields})
            vars(owner).update(fields)
        return undo

    def report_failure(self, error: Exception) -> None:
        """Warn once that the job goes on without this patch."""
        if not self.has_failed:
            self.has_failed = True
            text = (
                f"KeepStep cannot {self.reason}, because its patch {self.name} failed with "
                f"{error!r}. Training goes on without it"
            )
            _failures[self.name] = text
            _warn(self.name, text)

    def _decorate_all(
        self, owner: Any, decorators: Mapping[str, Callable[[Any], Any]]
    ) -> ExitStack:
        # Replace all of these functions or none. A missing one means that the patch does not fit.
        for name in decorators:
            if not hasattr(owner, name):
                raise self._make_mismatch_error(name)
        return _set_all(
            owner,
            {name: _decorate(owner, name, decorator) for name, decorator in decorators.items()},
        )

    def _apply_wrapper(
        self, wrapper: Callable[..., Any], original: Callable[..., Any]
    ) -> Callable[..., Any]:
        """Return a replacement for ``original`` that calls ``wrapper``.

        If the wrapper of an optional patch fails, the patch turns itself off, and the caller still
        gets the result or the error of exactly one call of the original.
        """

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
                # The original has raised, so the patch is not at fault. Pass the error on.
                if call.has_raised:
                    raise
                self.report_failure(error)
            # The wrapper has failed. Call the original only if the wrapper has not done so yet.
            return original(*args, **options) if call.result is _ABSENT else call.result

        return patched

    def _make_mismatch_error(self, missing: str) -> PatchMismatch:
        library = self.name.partition(".")[0]
        version = getattr(sys.modules.get(library), "__version__", "in this version")
        return PatchMismatch(f"{library} {version} has no {missing}")


def repeat_failures() -> None:
    """Warn in a new rank about the patches that failed in its launcher, which may have started
    before the job.
    """
    for name, text in _failures.items():
        _warn(name, text)


def _warn(name: str, text: str) -> None:
    print(f"keepstep: {text}", file=sys.stderr, flush=True)
    # Inside a job, also leave the warning in the job's shared memory folder. The node's agent turns
    # it into an event.
    shm = os.environ.get("KEEPSTEP_SHM")
    if shm:
        leave_note(
            Path(shm),
            int(os.environ.get("KEEPSTEP_RANK", 0)),
            EventReason.MISCONFIGURED,
            name,
            text,
        )


class _RecordedCall:
    """Calls a function and keeps the outcome, so that a failed wrapper neither repeats the call nor
    hides its error.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__wrapped__ = function
        self.result = _ABSENT
        self.has_raised = False

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        self.has_raised = True
        self.result = self.__wrapped__(*args, **options)
        self.has_raised = False
        return self.result


def _has_member(owner: Any, path: str, parameters: list[str]) -> bool:
    """Return whether ``owner`` has the dotted ``path``, and that takes all these parameters."""
    try:
        member = attrgetter(path)(owner)
        return not parameters or inspect.signature(member).parameters.keys() >= set(parameters)
    except (AttributeError, TypeError, ValueError):  # the last two: it has no signature
        return False


def _decorate(owner: Any, name: str, decorator: Callable[[Any], Any]) -> Any:
    """Return the replacement of a function.

    A static method stays static, and a class method still gets the class that it is called on.
    """
    declared = inspect.getattr_static(owner, name, None) if isinstance(owner, type) else None
    if isinstance(declared, classmethod):

        @wraps(declared.__func__)
        def call(kind: type, /, *args: Any, **options: Any) -> Any:
            return decorator(declared.__get__(None, kind))(*args, **options)

        return classmethod(call)
    decorated = decorator(getattr(owner, name))
    return staticmethod(decorated) if isinstance(declared, staticmethod) else decorated


def _set_all(owner: Any, values: Mapping[str, Any]) -> ExitStack:
    """Set all of the attributes, or none."""
    with ExitStack() as undo:
        for name, value in values.items():
            undo.callback(_restore_attribute, owner, name, value, vars(owner).get(name, _ABSENT))
            setattr(owner, name, value)
        return undo.pop_all()


def _restore_attribute(owner: Any, name: str, patched_value: Any, original_value: Any) -> None:
    """Undo one patch of an attribute, unless other code has set the attribute since."""
    if vars(owner).get(name, _ABSENT) is not patched_value:
        return
    if original_value is _ABSENT:
        delattr(owner, name)
    else:
        setattr(owner, name, original_value)


def limit_to_thread(wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Return a version of a method's wrapper that acts only in the calling thread.

    Other threads get the original method, because they may run another training.
    """
    thread = threading.current_thread()

    def call(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        return (
            wrapper(original, *args, **options)
            if threading.current_thread() is thread
            else original(*args, **options)
        )

    return call
