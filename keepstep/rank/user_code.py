"""Tells the user's code from libraries, and reads its variables."""

from __future__ import annotations

import inspect
import os
import sys
from functools import lru_cache
from pathlib import Path
from types import FrameType, FunctionType
from typing import Any

_INSTALLED = ("site-packages", "dist-packages", f"{Path(__file__).parents[1]}/", f"{Path(os.__file__).parent}/", "<frozen ")


@lru_cache(maxsize=4096)
def is_user_file(file: str) -> bool:
    if any(part in file for part in _INSTALLED):
        return False
    return not any(file.startswith(f"{folder}/") and _has_packages(folder) for folder in sys.path[1:] if folder)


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
    return tuple(dict.fromkeys(file for file in files if file and file.endswith(".py") and is_user_file(file)))


def user_frames() -> list[FrameType]:
    """Return the frames of the user's code in this thread, innermost first. The last is the script: those of the launcher are left out."""
    frames, frame = [], sys._getframe(1).f_back
    while frame is not None:
        if user_files(frame):
            frames.append(frame)
        is_script = frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__"
        frame = None if is_script else frame.f_back
    return frames


def locals_of(frame: FrameType) -> dict[str, Any]:
    variables = frame.f_locals
    found = dict(variables)
    if type(variables) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED and frame.f_trace is None:
        variables.clear()  # before Python 3.13 the frame keeps this copy, and with it tensors that the script has dropped
    return found
