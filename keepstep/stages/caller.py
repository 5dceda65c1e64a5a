"""Builds the key of a stage from this process: its command, its stack and the script's source."""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from numbers import Number
from pathlib import Path, PurePath
from types import FrameType
from typing import Any

from keepstep.rank.loops import surroundings
from keepstep.rank.step_calls import is_library
from keepstep.stages.keys import StageKey, stable_words

NAME_VARIABLE = "KEEPSTEP_STAGE"
_SET_BY_SHELLS = frozenset({b"_", b"SHLVL", b"OLDPWD"})
_DEPTH, _ITEMS = 3, 32  # of a loop's value, which may be a dataset


@dataclass(frozen=True)
class Caller:
    """``label`` is for messages, such as "train.py:31, fold=2". ``loops`` has the (file, line) of each loop over stages."""

    key: StageKey
    label: str
    loops: frozenset[tuple[str, int]]


def find_caller() -> Caller:
    """Describe the place in the user's script that has led to this call."""
    places, values, sources, loops = [], [], [], set()
    for frame in _script_frames():
        file, line = os.path.abspath(frame.f_code.co_filename), frame.f_lineno
        with contextlib.suppress(OSError, ValueError, SyntaxError, RecursionError):
            source = Path(file).read_text(errors="replace")
            sources.append(f"{_hash(os.path.basename(file))}:{_hash(source)}")
            line, names_by_loop = surroundings(source, line)
            loops |= {(file, loop) for loop in names_by_loop}
            for name in (name for names in names_by_loop.values() for name in names):
                if (text := _text(frame.f_locals.get(name), _DEPTH)) is not None:
                    values.append(f"{name}={text}")
        places.append(f"{os.path.basename(file)}:{line}")
    job, command = os.environ.get("KEEPSTEP_JOB_ID", ""), sys.orig_argv[1:]
    if name := os.environ.get(NAME_VARIABLE, ""):
        return Caller(StageKey(job, _hash(name)), name, frozenset(loops))
    details = _hash([command, _shell_variables()])
    key = StageKey(job, _hash(stable_words(command)), _hash(places), _hash(values) if values else "", details, " ".join(sources))
    return Caller(key, ", ".join([*places[-1:], *values])[:200] or os.path.basename(sys.argv[0]), frozenset(loops))


def _script_frames() -> Iterator[FrameType]:
    """Yield the frames of the user's code, innermost first. Those of the launcher differ between warm and cold starts."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        file = frame.f_code.co_filename
        if not is_library(file) and not file.startswith(("<frozen", os.path.dirname(os.__file__))):
            yield frame
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            return


def _text(value: Any, depth: int) -> str | None:
    """Return the parts of a loop's value that are the same in every process, or None if there are none."""
    if isinstance(value, Number | str | PurePath):
        return str(value)
    if depth and isinstance(value, dict | list | tuple) and len(value) <= _ITEMS:
        texts = [_text(item, depth - 1) for item in (value.items() if isinstance(value, dict) else value)]
        return f"({', '.join(filter(None, texts))})" if any(texts) else None
    return None


def _shell_variables() -> list[bytes]:
    """Return the variables that the job's shell script has given to this process."""
    try:
        ours, shell = (set(Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")) for pid in (os.getpid(), os.getsid(0)))
    except OSError:
        return []
    return sorted(entry for entry in ours - shell if entry.partition(b"=")[0] not in _SET_BY_SHELLS)


def _hash(value: object) -> str:
    return blake2b(ascii(value).encode(), digest_size=8).hexdigest()
