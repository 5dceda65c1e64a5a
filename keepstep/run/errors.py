"""Passes the exception that ended a rank to its agent, and says whether KeepStep itself crashed.

The report is text in shared memory. It is never a pickled object, because the reader may not have
its class.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import traceback
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path

from keepstep.common.secrets import SecretMask
from keepstep.common.user_code import KEEPSTEP_FOLDER
from keepstep.frameworks.gpu_presence import GpusMissing, find_node_problem
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.node_files import NodeFiles, read_rank_json, write_atomically
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.status_page import StatusPage
from keepstep.system.accelerators.vendors import find_fault

# Native code has no frames. So the errors of GPUs, peers, disks and memory seem to arise in
# whatever line has called it.
_PROGRAMMING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    NotImplementedError,
    TypeError,
    ValueError,
)
_FORWARDED_ARGUMENTS = re.compile(r"(\(|, )\*args\b")
_PROXY_METHODS = ("__getattr__", "__getitem__", "__len__")


def is_crash(error: BaseException) -> bool:
    """Return whether an exception shows a bug in KeepStep's own code. In doubt, it does not."""
    # One of our patches does not fit a library's version. Our code should have caught that, and
    # gone on with less protection.
    if isinstance(error, PatchMismatch):
        return True
    frames = traceback.extract_tb(error.__traceback__)
    is_raised_in_keepstep = bool(frames) and frames[-1].filename.startswith(KEEPSTEP_FOLDER)
    if not is_raised_in_keepstep or not isinstance(error, _PROGRAMMING_ERRORS):
        return False
    line = frames[-1].line or ""
    is_on_purpose = line.startswith("raise")
    # Our wrappers and proxies only pass on the script's calls, so their errors are the script's.
    is_forwarded = (
        frames[-1].name in _PROXY_METHODS or _FORWARDED_ARGUMENTS.search(line) is not None
    )
    # A missing top-level package is a problem of the job's environment.
    is_not_installed = isinstance(error, ModuleNotFoundError) and "." not in (error.name or "")
    return not (is_on_purpose or is_forwarded or is_not_installed)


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
