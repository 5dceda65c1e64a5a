"""Records where a script calls ``run.step()``: lines of the user's code, innermost first, in the node's shared memory."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Collection
from pathlib import Path
from types import FrameType

from keepstep.protocol.node_files import NodeFiles
from keepstep.rank.loops import repeats_fully

DEPTH = 16
_PACKAGE = str(Path(__file__).parents[1])
_LIBRARIES = ("site-packages", "dist-packages", _PACKAGE)


def note_calls(shm: Path, rank: int, frame: FrameType | None) -> list[tuple[str, int]]:
    """Record (file, line) of each frame up to the first library frame. Never raises."""
    calls: list[tuple[str, int]] = []
    if frame is not None and frame.f_code.co_name == "step" and frame.f_code.co_filename.startswith(_PACKAGE):  # of a subclass of Run
        frame = frame.f_back
    while frame is not None and len(calls) < DEPTH and not any(part in frame.f_code.co_filename for part in _LIBRARIES):
        calls.append((os.path.abspath(frame.f_code.co_filename), frame.f_lineno))
        frame = frame.f_back
    with contextlib.suppress(OSError):
        NodeFiles(shm).step_calls(rank).write_text(json.dumps(calls))
    return calls


def repeated_loop(calls: list[tuple[str, int]], over_stages: Collection[tuple[str, int]] = ()) -> str | None:
    """Return the training loop as "train.py:21" if it ignores the restored step and runs in full after a restart, else None.

    ``over_stages`` has the (file, line) of loops that are meant to run again."""
    with contextlib.suppress(OSError, ValueError, SyntaxError, RecursionError):
        for file, line in calls:
            loop = repeats_fully(Path(file).read_text(errors="replace"), line, [at for name, at in over_stages if name == file])
            if loop is not None:
                return f"{os.path.basename(file)}:{loop}"
    return None
