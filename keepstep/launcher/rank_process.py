"""Turns a fork of the launcher into a rank, at once or after it has waited as a standby.

A rank gets its session, log pipe, environment and status page, and then runs the user's command.
User code sees nothing of the launcher except imported modules. A program that would notice those
runs in a new interpreter (see ``cold_start``). An uncaught exception is written to
``error-<rank>.json`` before the process ends.

Page faults take more than half of a fork's time to its first step. A standby has the same memory
layout as a running rank, so it takes the faults for that rank's pages in advance. This costs tens
of MB of private memory. It waits for the rank's first step, or it would slow down the rank's start
and miss many of its pages. It runs no tensor operation, after which libraries refuse new thread
counts. It holds no pages for the state, which saved little time.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import json
import os
import re
import resource
import select
import signal
import socket
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from keepstep.common.arguments import RESUME_VARIABLE
from keepstep.frameworks.site import sitecustomize
from keepstep.frameworks.site.keepstep_shell import RECORD_VARIABLE
from keepstep.frameworks.trials import seed_libraries
from keepstep.launcher.command.command_line import add_arguments, rank_command
from keepstep.launcher.command.program import PythonProgram, cold_command, parse_python, run_program
from keepstep.launcher.drills import install_drill_handlers
from keepstep.launcher.preload.cold_start import MODULE_PATH, ImportWatch
from keepstep.launcher.preload.libraries import (
    VARIABLES_READ_BY_IMPORT,
    set_library_ranks,
)
from keepstep.launcher.preload.side_effects import ARGV
from keepstep.patches.patch import repeat_failures
from keepstep.protocol.messages import MESSAGE_BYTES, LauncherConfig, StartRank, decode_message
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import IN_PLACE_VARIABLE
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ErrorReport
from keepstep.protocol.status_page import StatusPage
from keepstep.run.claim import has_joined
from keepstep.run.errors import FACTS_VARIABLE, report_error, write_error
from keepstep.system.process_tree import list_children
from keepstep.system.resource_limits import free_memory

CANNOT_START = 125  # exit code of a rank whose own setup failed
OOM_HANDICAP = 500  # thousandths of the memory that the kernel adds to a rank's own
_PR_SET_PTRACER = 0x59616D61
# A scheduler may send these to every process under `keepstep launch`.
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT, signal.SIGHUP)
_REMEDIES = {
    ARGV: "set it in `command` of the job",
    MODULE_PATH: "set PYTHONPATH in `env` of the job",
}


def run_rank(config: LauncherConfig, order: StartRank, pipes: list[int], cold: bool) -> int:
    """Run the command in ``config`` with the environment in ``order``.

    Returns its exit code, unless the command replaces this process.

    ``cold``: the command needs a new interpreter.
    """
    # With its own session, the rank and its children can be killed as one process group.
    os.setsid()
    # Remove the launcher's handler, which the fork has inherited.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if IN_PLACE_VARIABLE in os.environ:
        # Slurm may warn all processes with it. Unlike a handler, this also holds after an exec.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    # Undo the launcher's mask.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    _redirect_output(pipes)
    os.environ.update(order.env)
    cold = cold or order.cold
    files = NodeFiles(Path(config.shm))
    error_file = files.error(order.rank)
    try:
        # Create the page on which the rank shows its steps to the agent.
        StatusPage.create(files.status_page(order.rank), order.generation, os.getpid()).close()
        os.chdir(config.cwd)
    except OSError as error:  # not the user's fault: no user code has run
        _report_setup_error(error, error_file)
        return CANNOT_START
    _allow_tracing()
    _raise_oom_score()
    command = rank_command(config.framework, config.command, int(order.env.get("LOCAL_RANK", 0)))
    command = add_arguments(command, order.arguments)
    # ``order.arguments`` come from the job's ``restart.resume``. A restarted rank finds its saved
    # state by its command line, so it must know which arguments we have added.
    if order.arguments:
        os.environ[RESUME_VARIABLE] = json.dumps(order.arguments)
        # If a preloaded library has read ``sys.argv``, it has missed these arguments.
        cold = cold or any(ARGV in read for read in VARIABLES_READ_BY_IMPORT.values())
    program = parse_python(command)
    # Give KeepStep's hooks for libraries to each interpreter that this rank starts.
    sitecustomize.export_hooks()
    os.environ[sitecustomize.RANK_PID_VARIABLE] = str(os.getpid())
    # ``report_error`` needs these, perhaps in a new interpreter. "secret" and "doubtful" (possibly
    # secret) name the environment variables whose values it masks.
    error_context = json.dumps(
        {
            "shm": config.shm,
            "rank": order.rank,
            "cwd": os.getcwd(),
            "secret": order.secret,
            "doubtful": order.doubtful,
        }
    )
    # Three cases: execute a command that is not Python, execute a new interpreter, or run the
    # program in this fork.
    if program is None:
        os.environ[FACTS_VARIABLE] = error_context
        os.environ[RECORD_VARIABLE] = str(NodeFiles(Path(config.shm)).last_program(order.rank))
        return _exec_command(command, error_file)
    if cold:
        return _exec_command(cold_command(program, error_context), error_file)
    _prepare_interpreter()
    environment = dict(os.environ)
    _watch_imports(config, order.rank, program, error_context, environment)
    return run_program(program, lambda error: report_error(error, error_context, environment))


def _report_setup_error(error: OSError, error_file: Path) -> None:
    message = f"KeepStep cannot use the rank's folders: {error}"
    print(f"keepstep: {message}", file=sys.stderr, flush=True)
    with contextlib.suppress(OSError):
        report = ErrorReport(
            type(error).__name__, message, message, "before the first line", raised_by_keepstep=True
        )
        write_error(error_file, report)


def _prepare_interpreter() -> None:
    """Prepare the launcher's forked interpreter for the user's program."""
    install_drill_handlers()  # for faults that a user injects on purpose
    set_library_ranks()  # the preloaded libraries were imported without a rank
    repeat_failures()  # warn in this rank's log about patches that failed in the launcher
    if bindings := sys.modules.get("triton._C.libtriton"):
        atexit.register(_release_triton_defaults, bindings)
    sitecustomize.install_hooks()
    # A trial is a short run in a study. Its seed also goes to TensorFlow, through Keras.
    if "KEEPSTEP_TRIAL" in os.environ:
        seed_libraries(json.loads(os.environ["KEEPSTEP_TRIAL"])["seed"])


def _release_triton_defaults(bindings: object) -> None:
    """Keep triton from listing the launcher's frozen objects as leaks at the exit.

    It does so only if one of its instances is left, and collecting them would take seconds. The
    only ones that a frozen object holds are default arguments of these methods.
    """
    builder = getattr(getattr(bindings, "gluon_ir", None), "GluonOpBuilder", None)
    for name in dir(builder):
        if name.startswith("create_async_tma_"):
            delattr(builder, name)


def _watch_imports(
    config: LauncherConfig,
    rank: int,
    program: PythonProgram,
    error_context: str,
    environment: dict[str, str],
) -> None:
    """Handle a variable that the script sets too late for a preloaded library.

    Then the rank starts over in a new interpreter, with ``environment``. Once other processes
    depend on this one, it is too late for that, and the rank only warns.
    """
    pid = os.getpid()
    command = cold_command(program, error_context)

    def on_missed_variable(variable: str, library: str) -> None:
        # Starting over is impossible in a fork of the rank, after the rank has joined its group,
        # and once it has children.
        is_late = os.getpid() != pid or has_joined() or bool(list_children())
        if is_late:
            reason = EventReason.MISCONFIGURED
            effect = "the preloaded library ignores it"
        else:
            reason = EventReason.COLD_START
            effect = "each rank starts over in a new interpreter"
        remedy = _REMEDIES.get(variable, "set it in `env` of the job")
        if IN_PLACE_VARIABLE in os.environ:
            remedy = "set it before you run `keepstep launch`"
        text = f"{variable} changes before the script imports {library}, so {effect}; {remedy}"
        leave_note(Path(config.shm), rank, reason, variable, text)
        print(f"keepstep: {text}", file=sys.stderr, flush=True)
        if not is_late:
            os.chdir(config.cwd)
            os.execve(command[0], command, environment)

    ImportWatch(VARIABLES_READ_BY_IMPORT, program.first_path_entry(), on_missed_variable).install()


def reset_signals() -> None:
    """Give ranks default signal handling.

    The launcher may inherit ignored signals, for example from a shell's background command.
    """
    # Python ignores the first two on purpose, and the other two cannot be changed.
    untouched = {signal.SIGPIPE, signal.SIGXFSZ, signal.SIGKILL, signal.SIGSTOP}
    for number in signal.valid_signals() - untouched:
        if signal.getsignal(number) not in (signal.SIG_DFL, None):
            signal.signal(number, signal.SIG_DFL)
    # Ranks need Python's usual handler for SIGINT. The launcher itself must not react to that
    # signal, so it blocks it, and each rank unblocks it.
    in_place = IN_PLACE_VARIABLE in os.environ
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS if in_place else (signal.SIGINT,))
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _redirect_output(pipes: list[int]) -> None:
    """Write stdout to the first pipe, and stderr to the last.

    ``sys.stdout`` and ``sys.stderr`` keep working, because the descriptors stay the same.
    """
    os.dup2(pipes[0], 1)
    os.dup2(pipes[-1], 2)
    for pipe in pipes:
        os.close(pipe)


def _raise_oom_score() -> None:
    """Make the kernel's OOM killer choose a rank before the node's agent.

    The agent looks large, because it maps the snapshots of all ranks.
    """
    score = Path("/proc/self/oom_score_adj")
    with contextlib.suppress(OSError):
        inherited = int(score.read_text())
        score.write_text(str(min(1000, inherited + OOM_HANDICAP)))


def _allow_tracing() -> None:
    """Let the agent's py-spy read this process.

    With Yama's restrictions, only its ancestors could.
    """
    ctypes.CDLL(None).prctl(_PR_SET_PTRACER, ctypes.c_ulong(-1), 0, 0, 0)


def _exec_command(command: list[str], error_file: Path) -> int:
    """Replace this process by ``command``. If that fails, report it, and return an exit code."""
    # "python" means this interpreter, which has the frameworks.
    program = sys.executable if command[0] in ("python", "python3") else command[0]
    try:
        # Python ignores SIGPIPE and SIGXFSZ, but other programs expect the default actions.
        _set_ignored_signals(signal.SIG_DFL)
        os.execvp(program, command)
    except OSError as error:
        # This process is still Python, so ignore them again.
        _set_ignored_signals(signal.SIG_IGN)
        message = f"cannot execute {command[0]!r}: {error.strerror}"
        print(message, file=sys.stderr, flush=True)
        write_error(
            error_file,
            ErrorReport(type(error).__name__, message, message, f"command {command[0]!r}"),
        )
        # These are a shell's codes for "not executable" and "not found".
        return 126 if isinstance(error, PermissionError) else 127


def _set_ignored_signals(action: signal.Handlers) -> None:
    """Set the signals that Python ignores.

    Other programs expect the defaults: ``yes | head`` ends by SIGPIPE.
    """
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, action)


FIRST_STEP_S = 60.0  # some scripts report no steps
FIRST_STEP_POLL_MS = 500
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_PAGEMAP_ENTRY_BYTES = 8
# madvise(2) since Linux 5.14; older kernels refuse, and the faults come later.
_POPULATE_READ = 22
_POPULATE_WRITE = 23
# Private mappings, except the kernel's own such as [stack].
_MAPPING = re.compile(r"([0-9a-f]+)-([0-9a-f]+) ...p \S+ \S+ \d+ *([^\[].*)?$")
# Highest byte of an entry in /proc/<pid>/pagemap: 0x80 present, 0x20 file page, 0x01 mapped by this
# process only.
_READ_PAGES = re.compile(rb"[\xa0\xa1]+")
_WRITTEN_PAGES = re.compile(rb"\x81+")


def prefault_pages(rank: int) -> None:
    """Take the page faults for all pages that a rank has used so far.

    ``rank``: the pid of a fork of the same launcher.
    """
    madvise = ctypes.CDLL(None).madvise
    # The rank may have ended.
    with contextlib.suppress(OSError), open(f"/proc/{rank}/pagemap", "rb", buffering=0) as pagemap:
        for start, end in _list_private_mappings():
            pagemap.seek(start // _PAGE_BYTES * _PAGEMAP_ENTRY_BYTES)
            entries = pagemap.read((end - start) // _PAGE_BYTES * _PAGEMAP_ENTRY_BYTES)
            # The highest byte of each entry has the page's flags.
            page_flags = entries[_PAGEMAP_ENTRY_BYTES - 1 :: _PAGEMAP_ENTRY_BYTES]
            # Find each run of pages that the rank has read or written, and have the kernel fault in
            # the same addresses here.
            for pattern, advice in (
                (_READ_PAGES, _POPULATE_READ),
                (_WRITTEN_PAGES, _POPULATE_WRITE),
            ):
                for run in pattern.finditer(page_flags):
                    address = start + run.start() * _PAGE_BYTES
                    size = (run.end() - run.start()) * _PAGE_BYTES
                    madvise(ctypes.c_void_p(address), ctypes.c_size_t(size), advice)


def _list_private_mappings() -> list[tuple[int, int]]:
    """Return this process's private address ranges: libraries, heaps and malloc's mappings."""
    with open("/proc/self/maps") as file:
        matches = [_MAPPING.match(line) for line in file]
    return [(int(match[1], 16), int(match[2], 16)) for match in matches if match is not None]


def wait_for_order(
    socket_fd: int, shm: Path, ranks: Mapping[int, int]
) -> tuple[StartRank, list[int]] | None:
    """Wait until the launcher orders this standby to become a rank. Prefault its pages meanwhile.

    Return the order and the pipes for its output, or None if the launcher no longer needs
    this standby. ``ranks`` maps the pid of each running rank to its number.
    """
    pid, rank = next(iter(ranks.items()))  # any running rank shows which pages a rank needs
    with socket.socket(fileno=socket_fd) as link:
        has_no_order_yet = _await_first_step(link, NodeFiles(shm).status_page(rank))
        # Each running rank has a standby, and the free memory must be enough for all of them.
        if has_no_order_yet and _has_free_memory(standbys=len(ranks)):
            prefault_pages(pid)
        data, fds, _, _ = socket.recv_fds(link, MESSAGE_BYTES, 2)
    while signal.sigtimedwait(_STOP_SIGNALS, 0):  # these were meant for the last ranks
        pass
    return (decode_message(data, StartRank), fds) if data else None


def _await_first_step(link: socket.socket, status_page: Path) -> bool:
    """Wait for a running rank's first step, at most FIRST_STEP_S, and return True.

    Return False at once if the launcher sends an order or closes ``link``.
    """
    orders = select.poll()
    orders.register(link, select.POLLIN)
    deadline = time.monotonic() + FIRST_STEP_S
    while not _has_stepped(status_page) and time.monotonic() < deadline:
        if orders.poll(FIRST_STEP_POLL_MS):
            return False
    return True


def _has_stepped(status_page: Path) -> bool:
    with (
        contextlib.suppress(OSError, ValueError),
        contextlib.closing(StatusPage.open(status_page)) as page,
    ):
        return page.step > 0
    return False


def _has_free_memory(standbys: int) -> bool:
    """Whether memory suffices even if each standby copies all that it shares with the launcher."""
    shared_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return free_memory() > standbys * shared_bytes
