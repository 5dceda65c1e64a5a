"""Records how the process of a rank's last training ends, because a shell script may hide that.

A signal leaves no time to record anything. So the status page says "killed" from the start of the
training, until the process puts its real exit code there.

Exit handlers cannot see the exit code, so this module also remembers an error for them.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any

from keepstep.common.protection_reports import open_status_page
from keepstep.patches.launching import EXIT_CODE
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import KILLED, StatusPage, TrainingProcess
from keepstep.system.process_tree import read_process_state

exit_code = 0
failure_callbacks: list[Callable[[], None]] = []


def mark_failed(code: int) -> None:
    """Record the script's nonzero exit code, and call each of ``failure_callbacks``."""
    global exit_code
    exit_code = code
    for callback in failure_callbacks:
        callback()


class _RecordedExit(SystemExit):
    """Records the exit code of a script that our launcher does not run itself, such as one behind a
    shell.
    """

    def __getattribute__(self, name: str) -> Any:
        """Record a failure if this exit really ends the script, with a code other than 0."""
        value = super().__getattribute__(name)
        # The interpreter reads ``code`` when the script has not caught the exit. Only that read has
        # no calling Python frame.
        if name == "code" and value and sys._getframe().f_back is None:
            mark_failed(value if isinstance(value, int) else 1)
        return value


def exit_and_record(original_exit: Callable[[Any], None], code: Any = None) -> None:
    """Wrap ``sys.exit``, so that exit handlers learn of a failing exit code.

    They cannot read that code. ``_RecordedExit`` records it, unless the script catches
    the exception. Only an exit in the main thread ends the process.
    """
    if code and threading.current_thread() is threading.main_thread():
        raise _RecordedExit(code)
    original_exit(code)


_WORKER_PROGRAMS = ("default_worker.py", "ipykernel_launcher.py")  # of Ray and Jupyter


def watch_training(has_snapshots: bool = False) -> None:
    """Make the training that begins in this process the rank's last one.

    Of concurrent trainings, the one with snapshots counts, or else the first.
    """
    config = read_environment()
    if config.shm is None:
        return
    files = NodeFiles(config.shm)
    with contextlib.suppress(OSError, ValueError):  # the job's files are gone
        page = StatusPage.open(files.status_page(config.position.rank))
        # Look before the status, because another process of the rank may be failing right now.
        error_file = files.error(config.position.rank)
        had_error = error_file.exists()
        status = page.read()
        is_running = read_process_state(status.training.pid) not in (None, "Z")
        if status.training.pid == os.getpid() or (is_running and not has_snapshots):
            return
        # The launcher sees how the rank's first process ends. A worker's parent may kill it on
        # purpose, or go on after its failure.
        is_supervised = status.pid == os.getpid() or _is_worker()
        page.training = TrainingProcess(os.getpid(), os.getppid(), 0 if is_supervised else KILLED)
        if not is_supervised:
            _hook_exits(page)
        if had_error and status.failed_at is None:
            error_file.unlink(missing_ok=True)  # of an earlier training


def record_uncaught(error: BaseException) -> None:
    """Count an exception as the training's, although this process has not trained itself.

    That holds for the training's parent, such as the caller of ``mp.spawn``, and for a script that
    fails on its way back to a saved state.
    """
    config = read_environment()
    if config.shm is None:
        return
    with contextlib.suppress(OSError, ValueError), open_status_page(config) as page:
        training = page.training
        is_parent = training.parent_pid == os.getpid() and training.exit_code in (0, KILLED)
        replaces_shell = training.pid == os.getsid(0) == os.getpid()
        if is_parent or replaces_shell or (config.restore and not training.pid):
            page.training = training._replace(exit_code=1)
            _report_error(error)


def _is_worker() -> bool:
    program = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    return multiprocessing.parent_process() is not None or program.endswith(_WORKER_PROGRAMS)


def _hook_exits(page: StatusPage) -> None:
    def record_and_exit(original: Callable[[int], None], status: int) -> None:
        try:
            _record_exit(page, status)
        finally:
            original(status)

    atexit.register(_record_exit, page)
    EXIT_CODE.wrap(sys, exit=exit_and_record)
    if not sys.flags.no_site:
        EXIT_CODE.wrap(builtins, exit=exit_and_record, quit=exit_and_record)
    EXIT_CODE.wrap(os, _exit=record_and_exit)


def _record_exit(page: StatusPage, code: int | None = None) -> None:
    if page.is_truncated or page.training.pid != os.getpid():  # forks inherit the hooks
        return
    error = getattr(sys, "last_value", None)  # the uncaught exception
    if code is None:
        code = exit_code if error is None else 1
    page.training = page.training._replace(exit_code=code)
    if code and error is not None:
        _report_error(error)


def _report_error(error: BaseException) -> None:
    # Only a failure needs that module and all that it imports.
    import_module("keepstep.run.errors").report_error_below_shell(error)
