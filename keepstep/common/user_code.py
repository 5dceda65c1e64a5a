"""Tells the user's code from libraries, and reads its variables without changing them."""

from __future__ import annotations

import inspect
import linecache
import os
import re
import sys
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

KEEPSTEP_FOLDER = f"{Path(__file__).parents[1]}/"
_INSTALLED_PATH_MARKS = (
    "site-packages",
    "dist-packages",
    KEEPSTEP_FOLDER,
    f"{Path(os.__file__).parent}/",
    "<frozen ",
)
# Matches a call of locals() or vars() whose dict the script may keep, because it does not just
# unpack, copy or read it.
_KEPT_LOCALS = re.compile(r"(?<!\*\*)(?<!% )(?<! in )(?<!dict\()\b(locals|vars)\(\)(?![.\[])")
# The paths of installed packages and single modules that count as the user's code.
_user_packages: set[str] = set()
# The path of the installed package that has started the newest trainer, if one has.
_trainer_caller: list[str] = []


class UserFrame(NamedTuple):
    """A line of the user's code that is running.

    ``local_variables`` is None if reading them would change a dict of the script.
    """

    file: str
    line: int
    local_variables: dict[str, Any] | None
    global_variables: dict[str, Any]

    @property
    def variables(self) -> dict[str, Any]:
        return self.global_variables | (self.local_variables or {})


def adopt_calling_package() -> None:
    """Treat the package that has called into KeepStep as the user's code, even if it is installed.

    Call it directly from the function that the package has called.
    """
    # Our caller is KeepStep's function, so the frame above it belongs to the package.
    frame = sys._getframe(1).f_back
    if frame is None:
        return
    file = frame.f_code.co_filename
    if is_user_file(file) or file.startswith(KEEPSTEP_FOLDER):
        return
    _user_packages.add(_package_path(frame))
    # The cached answers still treat the package as a library.
    _class_files.cache_clear()


def note_trainer_caller(library: str) -> None:
    """Remember which installed package has started a trainer of the module ``library``.

    ``find_calls`` can then include that package's frames, so that its trainings count as different
    stages. In all other respects, the package still counts as a library.
    """
    # Find the first frame outside KeepStep, which has called the trainer.
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_filename.startswith(KEEPSTEP_FOLDER):
        frame = frame.f_back
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_trainer_library = package == library.partition(".")[0]
    if is_trainer_library or package in sys.stdlib_module_names or user_files(frame):
        _trainer_caller.clear()
    else:
        _trainer_caller[:] = [_package_path(frame)]


def _package_path(frame: FrameType) -> str:
    """Return the folder of the frame's top-level package, or its file if it is a single module."""
    file = frame.f_code.co_filename
    package = frame.f_globals.get("__package__")
    if not package:
        return file
    levels_below_top = package.count(".") + 1
    return file.rsplit("/", levels_below_top)[0] + "/"


def is_user_file(file: str) -> bool:
    return not is_installed(file) or file.startswith(tuple(_user_packages))


@lru_cache(maxsize=4096)
def is_installed(file: str) -> bool:
    """Return whether a source file belongs to an installed package, to Python or to KeepStep."""
    if any(part in file for part in _INSTALLED_PATH_MARKS):
        return True
    # ``pip install --target`` can put packages into any folder on the path. Skip the first entry,
    # which is the script's own folder.
    return any(
        file.startswith(f"{folder}/") and _has_packages(folder) for folder in sys.path[1:] if folder
    )


@lru_cache(maxsize=256)
def _has_packages(folder: str) -> bool:
    """Whether ``pip install --target`` has filled this folder."""
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(folder))
    except OSError:
        return False


def user_files(code: type | FunctionType | FrameType) -> tuple[str, ...]:
    """Return the user's files that define a class or its bases, a function, or a frame."""
    if isinstance(code, type):
        return _class_files(code)
    file = (code.f_code if isinstance(code, FrameType) else code.__code__).co_filename
    return (file,) if is_user_file(file) else ()


@lru_cache(maxsize=4096)
def _class_files(cls: type) -> tuple[str, ...]:
    """Return the user's source files that define a class or its bases, without duplicates."""
    files = (getattr(sys.modules.get(base.__module__), "__file__", None) for base in cls.__mro__)
    return tuple(
        dict.fromkeys(
            file for file in files if file and file.endswith(".py") and is_user_file(file)
        )
    )


def _user_frames(packages: tuple[str, ...]) -> list[FrameType]:
    """Return the frames of the user's code, and of ``packages``, in this thread, innermost first.

    The last is the script's top level. The launcher's frames below it are left out.
    """
    frames = []
    frame = sys._getframe(1).f_back
    while frame is not None:
        if user_files(frame) or frame.f_code.co_filename.startswith(packages):
            frames.append(frame)
        is_script = (
            frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__"
        )
        frame = None if is_script else frame.f_back
    return frames


def find_calls(*, with_trainer_caller: bool = False) -> list[UserFrame]:
    """Return the user's lines that have led to this call, innermost first.

    Drop them soon, because they keep tensors alive.
    """
    frames = _user_frames(tuple(_trainer_caller) if with_trainer_caller else ())
    return [
        UserFrame(
            os.path.abspath(frame.f_code.co_filename),
            frame.f_lineno,
            _copy_locals(frame),
            frame.f_globals,
        )
        for frame in frames
    ]


def is_called_from(modules: tuple[str, ...]) -> bool:
    """Return whether a module whose name begins with one of ``modules`` has led to this call."""
    frame: FrameType | None = sys._getframe()
    while frame and not str(frame.f_globals.get("__name__")).startswith(modules):
        frame = frame.f_back
    return frame is not None


def is_called_by_script(behind: str) -> bool:
    """Return whether the user's own code has called the function of ``os`` that is running.

    ``behind`` is the module that watches this function, and calls us.
    """
    skipped = (behind, "os", "posixpath", Mapping.__module__)
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__") in skipped:
        frame = frame.f_back
    # torch.compile does not say whose code it traces. Most of that is the user's.
    is_traced = frame.f_code.co_name == "invoke_and_store_as_constant"
    return is_traced or not is_installed(frame.f_code.co_filename)


def _copy_locals(frame: FrameType) -> dict[str, Any] | None:
    """Return a copy of a frame's local variables, or None if reading them could change the script.

    Before Python 3.13, ``f_locals`` writes a function's variables into the dict that ``locals()``
    returns, and leaves them there.
    """
    code = frame.f_code
    is_function = code.co_flags & inspect.CO_OPTIMIZED  # not the body of a module or class
    if sys.version_info >= (3, 13) or not is_function:
        return dict(frame.f_locals)
    if _may_keep_locals(code):
        return None
    frame_dict = frame.f_locals
    variables = dict(frame_dict)
    # Our read has left the variables in the frame's dict. Remove them again, unless the script or a
    # debugger uses that dict. If only the frame holds it besides us, it has exactly one more
    # reference than our fresh copy.
    is_unused_by_script = sys.getrefcount(frame_dict) == sys.getrefcount(variables) + 1
    if is_unused_by_script and frame.f_trace is None:
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            frame_dict.pop(name, None)  # or it keeps tensors alive that the script drops
    return variables


def _may_keep_locals(code: CodeType) -> bool:
    """Return whether a function may hold on to the dict that ``locals()`` or ``vars()`` returns."""
    if "locals" not in code.co_names and "vars" not in code.co_names:
        return False
    lines = [linecache.getline(code.co_filename, line) for _, _, line in code.co_lines() if line]
    is_source_missing = not all(lines)
    return is_source_missing or any(map(_KEPT_LOCALS.search, lines))
