"""Tells the user's code from libraries, and reads its variables without changing them."""

from __future__ import annotations

import inspect
import linecache
import os
import re
import sys
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

_OUR_FOLDER = f"{Path(__file__).parents[1]}/"
_INSTALLED = (
    "site-packages",
    "dist-packages",
    _OUR_FOLDER,
    f"{Path(os.__file__).parent}/",
    "<frozen ",
)
# Not unpacked, copied or only read.
_KEPT_LOCALS = re.compile(r"(?<!\*\*)(?<!% )(?<! in )(?<!dict\()\b(locals|vars)\(\)(?![.\[])")
_user_packages: set[str] = set()  # installed folders and single modules
_trainer_caller: list[str] = []  # the same for the package that has started the newest trainer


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
    """Treat the package that has called this function's caller as the user's code, even if it is
    installed.
    """
    frame = sys._getframe(1).f_back
    if frame is None:
        return
    file = frame.f_code.co_filename
    if is_user_file(file) or file.startswith(_OUR_FOLDER):
        return
    _user_packages.add(_find_package(frame))
    _class_files.cache_clear()


def note_trainer_caller(library: str) -> None:
    """Let the package that has called a trainer of the module ``library`` tell stages apart.

    It may be a library in all other respects.
    """
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_filename.startswith(_OUR_FOLDER):
        frame = frame.f_back
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    is_unrelated = package == library.partition(".")[0] or package in sys.stdlib_module_names
    _trainer_caller[:] = [] if is_unrelated or user_files(frame) else [_find_package(frame)]


def _find_package(frame: FrameType) -> str:
    file = frame.f_code.co_filename
    package = frame.f_globals.get("__package__")
    return file.rsplit("/", package.count(".") + 1)[0] + "/" if package else file


def is_user_file(file: str) -> bool:
    return not is_installed(file) or file.startswith(tuple(_user_packages))


@lru_cache(maxsize=4096)
def is_installed(file: str) -> bool:
    if any(part in file for part in _INSTALLED):
        return True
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
def _class_files(kind: type) -> tuple[str, ...]:
    files = (getattr(sys.modules.get(base.__module__), "__file__", None) for base in kind.__mro__)
    return tuple(
        dict.fromkeys(
            file for file in files if file and file.endswith(".py") and is_user_file(file)
        )
    )


def _user_frames(packages: tuple[str, ...]) -> list[FrameType]:
    """Return the frames of the user's code in this thread, innermost first.

    The last is the script: those of the launcher are left out.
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


def _copy_locals(frame: FrameType) -> dict[str, Any] | None:
    """Before Python 3.13, ``f_locals`` writes a function's variables into the dict that
    ``locals()`` returns, and leaves them there.
    """
    code = frame.f_code
    if sys.version_info >= (3, 13) or not code.co_flags & inspect.CO_OPTIMIZED:
        return dict(frame.f_locals)
    if _may_keep_locals(code):
        return None
    written = frame.f_locals
    variables = dict(written)
    # The frame has the other reference.
    is_only_ours = sys.getrefcount(written) == sys.getrefcount(variables) + 1
    if is_only_ours and frame.f_trace is None:
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            written.pop(name, None)  # or it keeps tensors alive that the script drops
    return variables


def _may_keep_locals(code: CodeType) -> bool:
    if "locals" not in code.co_names and "vars" not in code.co_names:
        return False
    lines = [linecache.getline(code.co_filename, line) for _, _, line in code.co_lines() if line]
    return not all(lines) or any(map(_KEPT_LOCALS.search, lines))
