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

from keepstep.common.validation.secret_masking import SecretMask
from keepstep.frameworks.gpu_presence import GpusMissing, find_node_problem
from keepstep.protocol.node_files import NodeFiles, read_rank_json, write_atomically
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.status_page import StatusPage
from keepstep.run.reporting.crashes import is_crash
from keepstep.system.accelerators.faults import find_fault

FACTS_VARIABLE = "KEEPSTEP_ERROR_FACTS"  # ``facts`` of ``report_error``, below a shell script
TRACEBACK_BYTES = 16_384
MESSAGE_CHARACTERS = 4096
# These only repeat that a subprocess has failed.
CHILD_FAILED = ("CalledProcessError", "ChildFailedError")


def write_error(path: Path, report: ErrorReport) -> None:
    """Write the report atomically. Raises OSError."""
    write_atomically(path, json.dumps(asdict(report)).encode())


def report_error_below_shell(error: BaseException) -> None:
    """Report the exception that ended a training. The rank's shell script may still go on."""
    if FACTS_VARIABLE in os.environ:
        report_error(error, os.environ[FACTS_VARIABLE], os.environ, ends_rank=False)


def report_error(
    error: BaseException, facts: str, environment: Mapping[str, str], ends_rank: bool = True
) -> None:
    """Report the exception that ended a rank to its agent.

    ``facts`` is JSON with the rank's ``shm`` (its folder in shared memory), ``rank`` and ``cwd``.
    Its lists ``secret`` and ``doubtful`` name the variables in ``environment`` whose values are
    masked. A doubtful value may not be a secret, so it is masked only if it is long.
    """
    context = json.loads(facts)
    mask = SecretMask(
        [environment[name] for name in context["secret"] if name in environment],
        doubtful=[environment[name] for name in context["doubtful"] if name in environment],
    )
    files = NodeFiles(Path(context["shm"]))
    # If the folder is gone, the agent still sees the exit code.
    with contextlib.suppress(OSError, ValueError):
        status_page = StatusPage.open(files.status_page(context["rank"]))
        status = status_page.read()
        if status.failed_at is not None:  # keep the first error of a rank
            return
        # The script may have caught an exception, and then called sys.exit.
        handled = error.__context__ if isinstance(error, SystemExit) else None
        report = describe_error(handled or error, context["cwd"], mask)
        # Report such a caught exception only if it is a GPU fault. Any other says no more than the
        # script's exit code.
        if handled is not None and find_fault(report.message) is None:
            return
        # Frameworks have many words for a missing GPU, and most sound like the user's mistake. So
        # after an error before the first step, check the node, and put its problem first.
        if status.first_step_at is None and not isinstance(error, GpusMissing):
            node_problem = find_node_problem()
            if node_problem:
                message = f"{node_problem}\n{report.message}"
                report = replace(report, message=message, is_internal=False)
        # If KeepStep has crashed in a subprocess, that says more than "a subprocess has failed".
        error_file = files.error(context["rank"])
        earlier = read_error(error_file)
        if earlier is not None and earlier.is_internal and report.type.endswith(CHILD_FAILED):
            report = earlier
        write_error(error_file, report)
        if ends_rank:
            status_page.failed()


def read_error(path: Path) -> ErrorReport | None:
    """Return the error report at ``path``, or None if there is no readable one."""
    try:
        report: ErrorReport = read_rank_json(path, ErrorReport)
    except (OSError, ValueError):
        return None
    return report


def describe_error(error: BaseException, cwd: str, mask: SecretMask) -> ErrorReport:
    """Describe an exception.

    Secrets are masked before the text is cut, because a part of a secret would not be recognized.
    """
    try:
        text = "".join(traceback.format_exception(error))
    except Exception:  # the user's __str__ or __cause__ may raise
        text = f"{type(error).__qualname__} (its message cannot be shown)\n" + "".join(
            traceback.format_tb(error.__traceback__)
        )
    try:
        message = str(error)
    except Exception:
        message = "(no message: __str__ raised an error)"
    kind = type(error)
    name = (
        kind.__qualname__
        if kind.__module__ in ("builtins", "__main__")
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    # For a bug in KeepStep, name our own line instead of the user's.
    is_internal = is_crash(error)
    place = _locate_error(error, None if is_internal else cwd)
    return ErrorReport(
        name,
        mask.text(message)[:MESSAGE_CHARACTERS],
        mask.text(text)[-TRACEBACK_BYTES:],
        place,
        is_internal=is_internal,
    )


def describe_crash(error: BaseException) -> ErrorReport:
    """Describe an exception of KeepStep's own code, in a place that does not know the secrets.

    The agent masks them later, but only whole ones. So a long message is left out, not cut.
    """
    name = type(error).__name__
    message = str(error) if len(str(error)) <= MESSAGE_CHARACTERS else "(its message is too long)"
    max_frames_length = TRACEBACK_BYTES - MESSAGE_CHARACTERS
    frames = "".join(traceback.format_tb(error.__traceback__))[-max_frames_length:]
    text = f"Traceback (most recent call last):\n{frames}{name}: {message}\n"
    return ErrorReport(
        name,
        message,
        text,
        _locate_error(error, None),
        # ``is_internal`` reports a bug in KeepStep. These two errors may come from the machine.
        is_internal=not isinstance(error, OSError | MemoryError),
    )


def report_crash(error: BaseException) -> None:
    """Write a crash of KeepStep's own code to the rank's error file, from any of its processes.

    This does not mark the rank as failed. The agent uses the report only if the rank fails.
    """
    with contextlib.suppress(KeyError, OSError):  # outside of a job, or its files are gone
        write_error(
            NodeFiles(Path(os.environ["KEEPSTEP_SHM"])).error(int(os.environ["KEEPSTEP_RANK"])),
            describe_crash(error),
        )


def _locate_error(error: BaseException, cwd: str | None) -> str:
    """Return "file:line in function" for the innermost frame of the user's code.

    That is the code in ``cwd``. Without such a frame, or without ``cwd``, use the innermost frame.
    """
    if isinstance(error, SyntaxError) and error.filename:
        return f"{os.path.basename(error.filename)}:{error.lineno}"
    frames = traceback.extract_tb(error.__traceback__)
    user_frames = [
        f
        for f in frames
        if cwd
        and os.path.join(cwd, f.filename).startswith(cwd)
        and "site-packages" not in f.filename
    ]
    if not frames:
        return "before the first line"
    frame = (user_frames or frames)[-1]
    return f"{os.path.basename(frame.filename)}:{frame.lineno} in {frame.name}"
