"""Passes the exception that ended a rank to its agent, as text in shared memory.

It is never a pickled object, because the reader may not have its class.
"""

from __future__ import annotations

import contextlib
import json
import os
import traceback
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path

from keepstep.accelerators.faults import find_fault
from keepstep.accelerators.presence import GpusMissing, node_problem
from keepstep.protocol.node_files import NodeFiles, read_rank_json, write_whole
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.status_page import StatusPage
from keepstep.rank.mask import Mask

TRACEBACK_BYTES = 16_384


def write_error(path: Path, report_error: ErrorReport) -> None:
    """Write the report atomically. Raises OSError."""
    write_whole(path, json.dumps(asdict(report_error)).encode())


def report_error(error: BaseException, facts: str, environment: Mapping[str, str]) -> None:
    """Report the exception that ended a rank to its agent. ``facts`` is JSON with the rank's ``shm``, ``rank`` and ``cwd``. Its lists
    ``secret`` and ``doubtful`` name the variables in ``environment`` whose values are masked."""
    known = json.loads(facts)
    mask = Mask(*([environment[name] for name in known[kind]] for kind in ("secret", "doubtful")))
    files = NodeFiles(Path(known["shm"]))
    with contextlib.suppress(OSError, ValueError):  # the folder is gone; the agent still sees the exit code
        board = StatusPage.open(files.status_page(known["rank"]))
        status = board.read()
        if status.failed_at is not None:  # keep the first error of a rank
            return
        handled = error.__context__ if isinstance(error, SystemExit) else None
        report = describe(handled or error, known["cwd"], mask)
        if handled is not None and find_fault(report.message) is None:  # only a GPU's error says more than the script's exit code
            return
        # Frameworks have many words for a missing GPU, and most sound like the user's mistake.
        if status.first_step_at is None and not isinstance(error, GpusMissing) and (problem := node_problem()):
            report = replace(report, message=f"{problem}\n{report.message}")
        write_error(files.error(known["rank"]), report)
        board.failed()


def read_error(path: Path) -> ErrorReport | None:
    """Return None if there is no readable report."""
    try:
        report: ErrorReport = read_rank_json(path, ErrorReport)
    except (OSError, ValueError):
        return None
    return report


def describe(error: BaseException, cwd: str, mask: Mask) -> ErrorReport:
    """Describe an exception. Secrets are masked before the text is cut, because a part of a secret would not be recognized."""
    try:
        text = "".join(traceback.format_exception(error))
    except Exception:  # the user's __str__ or __cause__ may raise
        text = f"{type(error).__qualname__} (its message cannot be shown)\n" + "".join(traceback.format_tb(error.__traceback__))
    try:
        message = str(error)
    except Exception:
        message = "(no message: __str__ raised an error)"
    kind = type(error)
    name = kind.__qualname__ if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}.{kind.__qualname__}"
    return ErrorReport(name, mask.text(message)[:4096], mask.text(text)[-TRACEBACK_BYTES:], _place(error, cwd))


def _place(error: BaseException, cwd: str) -> str:
    """Return the innermost frame of the user's code, or else the innermost frame."""
    if isinstance(error, SyntaxError) and error.filename:
        return f"{os.path.basename(error.filename)}:{error.lineno}"
    frames = traceback.extract_tb(error.__traceback__)
    own = [f for f in frames if os.path.join(cwd, f.filename).startswith(cwd) and "site-packages" not in f.filename]
    if not frames:
        return "before the first line"
    frame = (own or frames)[-1]
    return f"{os.path.basename(frame.filename)}:{frame.lineno} in {frame.name}"
