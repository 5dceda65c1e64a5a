"""Import a framework and perhaps a job's libraries, and later make a fork look as if another job
had imported them.

An import depends on more than code. It reads and sets variables, remembers the current and the
temporary folder, sizes thread pools and draws random seeds. We record these in the warm launcher.
The fork puts them right, or refuses the job.

The "first job" is the one whose libraries were imported. A "base" launcher has only a framework,
and no first job. A job's "marks" are its KEEPSTEP_ variables, by which a cleanup finds its
processes in /proc.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from keepstep.command.import_scan import ImportScan, parse_import_actions
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.launcher.container import CONTAINER_VARIABLES
from keepstep.launcher.launcher import (
    find_cold_reason,
    find_job_libraries,
    load_libraries,
    parse_job_program,
    preload_framework,
)
from keepstep.launcher.preload.cold_start import program_folders
from keepstep.launcher.preload.launch_settings import apply_launch
from keepstep.launcher.preload.libraries import (
    NOT_INHERITED,
    PRELOADABLE_BY_FRAMEWORK,
    VARIABLES_READ_BY_IMPORT,
)
from keepstep.launcher.preload.side_effects import argv_variables, record_environment_reads
from keepstep.launcher.warm.folders import (
    RememberedPaths,
    describe_current_folder,
    describe_relative_paths,
    is_below,
    list_packages,
)
from keepstep.launcher.warm.rules import (
    MAY_DIFFER,
    THREADS,
    find_argument_variables,
    find_differing_variables,
    find_refusal_reason,
)
from keepstep.protocol.messages import LauncherConfig, Ready

# /proc/<pid>/environ shows the memory that held the environment at the last exec. This variable
# reserves space there for a job's marks.
MARKS_VARIABLE = "KEEPSTEP_ROOM_FOR_MARKS"
MARKS_CAPACITY = 1024
_TRACER = "KEEPSTEP_IMPORTING"  # set during the imports, so that we find copies of the environment
_OPENBLAS = [
    f"{prefix}openblas_set_num_threads{suffix}"
    for prefix in ("", "scipy_")
    for suffix in ("", "64_")
]
# C functions that size a thread pool, each with the variable that its library prefers to
# OMP_NUM_THREADS.
THREAD_SETTERS = {
    "omp_set_num_threads": "",
    **dict.fromkeys(("MKL_Set_Num_Threads", "mkl_serv_set_num_threads"), "MKL_NUM_THREADS"),
    **dict.fromkeys(_OPENBLAS, "OPENBLAS_NUM_THREADS"),
}


class ForkRefusedError(Exception):
    """A fork would differ from a launcher that has imported for this job.

    The message says why, and never shows a value.
    """


@dataclass(frozen=True)
class ImportInputs:
    """What the import of a job's libraries depends on. ``secrets``: only their names."""

    libraries: list[str]
    environment: dict[str, str]
    arguments: dict[str, str]  # from ``argv_variables``
    secrets: set[str]
    folder_contents: set[str]  # from ``describe_current_folder``
    relative_paths: dict[str, str]  # from ``describe_relative_paths``
    command: list[str]


class _FileStamp(NamedTuple):
    """What shows whether a file has changed."""

    modified_ns: int
    size: int
    inode: int


class WarmImports:
    """A warm launcher's imports, with a record of all that they depend on.

    The constructor imports ``framework``, and raises ImportError. ``add_libraries`` may add those
    of one job, the ``first_job``, with the result ``ready``. Call ``seal`` before the first fork.
    In a fork, ``accept_job`` then adapts the imports to another job, or refuses it.

    ``read_variables`` has the variables that the imports have read. "Exports" are those that they
    have set or removed.
    """

    def __init__(self, framework: str) -> None:
        self._framework = framework
        self._import_began_ns = time.time_ns()
        self._environment = dict(os.environ)
        self._proc_environment_address = _locate_proc_environment()
        # Record the installed packages, so that ``is_outdated`` notices when they change.
        self._installed_path = [folder for folder in sys.path if not is_below(folder, os.getcwd())]
        self._packages = list_packages(self._installed_path)
        self._file_stamps: dict[str, _FileStamp | None] = {}
        with _recording_exports() as self._exports, record_environment_reads() as read:
            problem = preload_framework(framework)
            if problem is not None:
                raise ImportError(problem)
        self.read_variables = set(read)
        # Record the loaded frameworks now, because a job's library may import another one later.
        self._loaded_frameworks = PRELOADABLE_BY_FRAMEWORK.keys() & sys.modules.keys()
        self.first_job: ImportInputs | None = None
        self.ready: Ready | None = None

    def add_libraries(self, env: Mapping[str, str], config: LauncherConfig, careful: bool) -> None:
        """Import the libraries of a job, which becomes ``first_job``.

        This process must already have the job's folder and its variables, ``env``. ``careful``: try
        each library in a fork first. Raises ForkRefusedError and UnsafeImportError.
        """
        self._environment = dict(env)
        self._import_began_ns = time.time_ns()
        # What differs from the job's variables by now was set by the framework's import.
        changed = {name for name, _ in os.environ.items() ^ env.items()}
        self._exports = {name: os.environ.get(name) for name in {*self._exports, *changed}}
        self.first_job = self._collect_import_inputs(config)
        possible_new_folders = [
            value for value in env.values() if not os.path.isabs(value) and not os.path.isdir(value)
        ]
        with _recording_exports() as self._library_exports:
            self.ready = load_libraries(config, careful)
        # ``ready.cold`` says why ranks need a new interpreter instead of a fork, or is None.
        # ``accept_job`` refuses a job for which ``find_cold_reason`` gives another answer. If that
        # happens even for the first job, these imports are useless.
        if self.ready.cold != find_cold_reason(config):
            raise ForkRefusedError(self.ready.cold)
        # Remember the folders that the imports have created, such as a relative TRITON_CACHE_DIR.
        self._made_folders = list(filter(os.path.isdir, possible_new_folders))
        self.read_variables = self.read_variables.union(*VARIABLES_READ_BY_IMPORT.values())
        # The cache holds the first job's source code, which this process has no more use for.
        parse_import_actions.cache_clear()

    def _collect_import_inputs(self, config: LauncherConfig) -> ImportInputs:
        """Apply the job's launch settings, and return what its imports would depend on here."""
        problem = apply_launch(config)
        if problem:
            raise ForkRefusedError(problem)
        program = parse_job_program(config)
        libraries = find_job_libraries(config, self._loaded_frameworks)
        # Only the imports of the job's libraries could read its arguments.
        arguments = argv_variables(program.argv if program and libraries else [])
        folder = describe_current_folder()
        relative_paths = describe_relative_paths(os.environ)
        return ImportInputs(
            libraries,
            dict(os.environ),
            arguments,
            set(config.secrets),
            folder,
            relative_paths,
            config.command,
        )

    def seal(self, tmp: str) -> None:
        """Record the paths, variables and files that the imports depend on. ``tmp``: our TMPDIR."""
        self._paths = RememberedPaths(os.getcwd(), tmp)
        # Our own records hold paths too, but must keep their original values.
        records: list[object] = [self._environment, self._exports]
        if self.first_job:
            records += [self.first_job.environment, self._library_exports]
        self._paths.places = [
            (container, key, path)
            for container, key, path in self._paths.places
            if not any(container is record for record in records)
        ]
        self._add_unobserved_reads()
        # Stamp each loaded file, so that ``is_outdated`` notices when a package changes.
        native_libraries = _list_native_libraries()
        loaded = {
            getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())
        } | native_libraries
        files = [
            file
            for file in loaded
            if isinstance(file, str) and os.path.isabs(file) and not is_below(file, tmp)
        ]
        # Stamps from an earlier call win, because they describe what was loaded then.
        self._file_stamps = {file: _file_stamp(file) for file in files} | self._file_stamps
        # If a file has changed during the import, its stamp may not describe what was loaded.
        self._changed_during_import = any(
            stamp and self._import_began_ns <= stamp.modified_ns <= time.time_ns()
            for stamp in self._file_stamps.values()
        )
        # Only the forks of a base launcher resize their thread pools. With libraries, a job must
        # have the first job's number of threads.
        self._thread_setters = [] if self.first_job else _thread_setters(native_libraries)
        # Imports that have loaded or opened a file in the job's folder cannot serve another job.
        open_files = map(os.path.realpath, Path("/proc/self/fd").iterdir())
        self.holds_job_files = any(
            is_below(file, self._paths.cwd) for file in (*files, *open_files)
        )

    def _add_unobserved_reads(self) -> None:
        """Count the first job's variables as read if code may have read them without our notice."""
        if not self.first_job:
            return
        names = self.first_job.environment.keys() - {MARKS_VARIABLE, CONTAINER_VARIABLES}
        # The tracer variable was set only during the imports. If some dict still has it, a library
        # has copied the environment, and may read any variable from that copy.
        library_keeps_copy = any(key == _TRACER for _, key, _ in self._paths.places)
        if library_keeps_copy:
            self.read_variables |= names
        if names and (hook_source := _read_own_site_hook()) is not None:
            # The job's own ``sitecustomize`` ran before we could watch, so assume that it has read
            # all variables. Of KeepStep's variables, only those that its source names count.
            self.read_variables |= {
                name for name in names if not name.startswith("KEEPSTEP_") or name in hook_source
            }

    def is_outdated(self) -> bool:
        """Return whether packages or loaded files have changed since the import began."""
        return (
            self._changed_during_import
            or list_packages(self._installed_path) != self._packages
            or any(_file_stamp(file) != old_stamp for file, old_stamp in self._file_stamps.items())
        )

    def accept_job(self, env: Mapping[str, str], config: LauncherConfig) -> None:
        """In a fork, continue as if this job had done the imports.

        Raises ForkRefusedError and OSError.

        With only a framework, the job's variables must fit. With libraries, its folder, arguments
        and imports must fit too.
        """
        self.enter(env, config.cwd)
        if self.first_job is None or self.ready is None:  # only the framework was imported
            reason = find_refusal_reason(env, self._environment, self.read_variables)
            if reason:
                raise ForkRefusedError(reason)
            return
        # ``left_to_ranks`` has the libraries that were not preloaded, each with its reason. One
        # that starts a device or a thread (NOT_INHERITED) does so for every job. Any other reason
        # may come from the first job's code.
        depends_on_job_code = any(
            not reason.endswith(NOT_INHERITED) for reason in self.ready.left_to_ranks.values()
        )
        # ``enter`` has redirected remembered paths from the first job's folder to this job's. That
        # is wrong if this job's variables or command name the first job's folder.
        names_first_folder = any(
            self._paths.cwd in text for text in (*env.values(), *config.command)
        )
        if os.getcwd() != self._paths.cwd and (
            self.holds_job_files
            or depends_on_job_code
            or names_first_folder
            or not self._paths.is_movable
        ):
            raise ForkRefusedError("the imports depend on the folder of another job")
        # Variables that the script names in quotes or gets as arguments are meant for the script,
        # so their values may differ between jobs.
        script_variables = _quoted_names_in_script(config) | find_argument_variables(
            env, self._environment, config.command, self.first_job.command
        )
        self._compare_variables(env, self._environment, script_variables)
        self._compare_inputs(self._collect_import_inputs(config), self.first_job, script_variables)
        self._apply_exports(self._library_exports)
        # The fork will report ``ready`` to the agent, so its reason for a cold start, or the lack
        # of one, must hold for this job too.
        if find_cold_reason(config) != self.ready.cold:
            raise ForkRefusedError("the script would notice the imports of another job")
        # Create the relative folders that the imports have created for the first job.
        for folder in self._made_folders:
            os.makedirs(folder, exist_ok=True)

    def _compare_inputs(
        self, job: ImportInputs, first: ImportInputs, script_variables: set[str]
    ) -> None:
        """Raise ForkRefusedError if ``job`` differs from ``first`` in what the imports depend on.

        ``script_variables`` are meant for the script, and may differ.
        """
        if (
            job.libraries != first.libraries
            or job.secrets != first.secrets
            or job.folder_contents != first.folder_contents
        ):
            raise ForkRefusedError("the job has other imports, secrets or settings files")
        # Reads of ``sys.argv`` are recorded like variables. ``^`` gives the entries that differ.
        if any(
            name in self.read_variables
            for name, _ in job.arguments.items() ^ first.arguments.items()
        ):
            raise ForkRefusedError("an import has read other arguments")
        # A variable with the same relative path may lead to other files in this job's folder.
        leads_elsewhere = {
            name for name, _ in job.relative_paths.items() ^ first.relative_paths.items()
        } & self.read_variables
        if leads_elsewhere and os.getcwd() != self._paths.cwd:
            raise ForkRefusedError(f"{min(leads_elsewhere)} has led the imports to other files")
        # The variables that the framework's import has set now hold this job's paths. Take them
        # from the job, so that they do not count as a difference.
        exported = {
            name: job.environment[name] for name in self._exports if name in job.environment
        }
        # Compare the variables again, because they now include the settings of `accelerate launch`.
        self._compare_variables(job.environment, first.environment | exported, script_variables)

    def _compare_variables(
        self, job: Mapping[str, str], first: dict[str, str], script_variables: set[str]
    ) -> None:
        """Raise ForkRefusedError if the imports may depend on a variable that differs."""
        # Paths in the first job's folders have moved to this job's, so translate them to compare.
        if "PYTHONPATH" in first:  # ``sys.path`` has moved too
            first = first | {"PYTHONPATH": self._paths.translate(first["PYTHONPATH"])}
        if first.get("HOME") == self._paths.tmp:  # as in a container
            first = first | {"HOME": self._paths.translate(first["HOME"])}
        names = find_differing_variables(job, first, self.read_variables, script_variables)
        if names:
            raise ForkRefusedError(f"the imports have seen another {', '.join(names[:5])}")

    def enter(self, env: Mapping[str, str], cwd: str) -> None:
        """In a fork, switch to a job's variables and folders, and move the remembered paths there.

        Raises OSError.
        """
        os.chdir(cwd)
        os.environ.clear()
        os.environ.update(env)
        tempfile.tempdir = None  # so that ``gettempdir`` reads the new variables
        self._paths.move(os.getcwd(), tempfile.gettempdir())
        tempfile.tempdir = None  # a script may still choose another
        self._apply_exports(self._exports)

    def _apply_exports(self, exports: Mapping[str, str | None]) -> None:
        """Repeat the imports' changes to the environment, with the paths of the current job."""
        for name, value in exports.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = self._paths.translate(value)

    def show_marks(self, env: Mapping[str, str]) -> None:
        """Make /proc/self/environ show this job's KEEPSTEP_ variables, and erase another job's.

        Cleanup sweeps find a job's processes by these marks. /proc shows the memory that held the
        environment at the last exec, so we overwrite that. Raises OSError.
        """
        marks = b"".join(
            os.fsencode(f"\0{name}={value}")
            for name, value in env.items()
            if name.startswith("KEEPSTEP_")
        )
        address = self._proc_environment_address
        for entry in Path("/proc/self/environ").read_bytes().split(b"\0"):
            name, _, value = os.fsdecode(entry).partition("=")
            if name == MARKS_VARIABLE:  # its value is the space that is reserved for the marks
                ctypes.memmove(address + len(name) + 1, marks.rjust(MARKS_CAPACITY), MARKS_CAPACITY)
            # Erase a variable that this job lacks, or has with another value.
            elif env.get(name) != value and name not in MAY_DIFFER:
                # Write a dummy variable instead of zeros, because readers stop at an empty entry.
                ctypes.memmove(address, b"_=".ljust(len(entry)), len(entry))
            address += len(entry) + 1
        if marks not in Path("/proc/self/environ").read_bytes():
            raise OSError("/proc does not show the job's marks")

    def renew(self) -> None:
        """In a fork, size the thread pools, and draw the random values that jobs must not share."""
        if os.environ.get(THREADS) != "1":  # the import ran with one thread
            for name, setter in self._thread_setters:
                threads = int(os.environ[THREADS])
                # At its import, OpenBLAS would also use no more threads than there are CPUs.
                if name in _OPENBLAS:
                    threads = min(threads, len(os.sched_getaffinity(0)))
                setter(threads)
        # multiprocessing draws this key at import, and authenticates its connections with it.
        for module in sys.modules.keys() & {"multiprocessing", "multiprocess"}:
            sys.modules[module].current_process().authkey = os.urandom(32)
        # A framework may name a function that renews what its import has fixed, such as torch's
        # number of threads. With libraries, all jobs have the same number, so we skip that.
        if self.first_job is None:
            after_fork = FRAMEWORKS[self._framework].after_fork
            if after_fork is not None:
                pkgutil.resolve_name(after_fork)()


def _quoted_names_in_script(config: LauncherConfig) -> set[str]:
    """Return the quoted words in the job's program, which include the variables that it reads."""
    program = parse_job_program(config)
    if program is None:
        return set()
    return ImportScan(program_folders(program, os.environ)).find_quoted_names(program)


@contextlib.contextmanager
def _recording_exports() -> Iterator[dict[str, str | None]]:
    """Yield a dict that, after the block, has the environment variables that the block changed.

    A variable that the block removed has the value None.
    """
    exports: dict[str, str | None] = {}
    before = dict(os.environ)
    # This temporary variable reveals a library that copies the environment. ``RememberedPaths``
    # later searches for the path TMPDIR, and so finds the variable in any such copy.
    os.environ[_TRACER] = os.environ["TMPDIR"]
    yield exports
    os.environ.pop(_TRACER, None)
    exports.update({name: os.environ.get(name) for name, _ in before.items() ^ os.environ.items()})


def initial_environment() -> dict[str, str]:
    """Return the variables with which this interpreter has started, before Python or a site hook
    could change them.
    """
    entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def _read_own_site_hook() -> str | None:
    """Return the source of a ``sitecustomize`` module from PYTHONPATH, or None if there is none.

    Such a module has run before we could watch which variables it reads.
    """
    file = getattr(sys.modules.get("sitecustomize"), "__file__", None) or ""
    is_on_pythonpath = any(
        is_below(file, os.path.abspath(folder))
        for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep)
    )
    return Path(file).read_text(errors="replace") if is_on_pythonpath else None


def _locate_proc_environment() -> int:
    """Return the address of the memory that /proc shows as our environment."""
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_void_p
    shown = Path("/proc/self/environ").read_bytes()
    key = f"{MARKS_VARIABLE}=".encode()
    # ``getenv`` points to one variable's value inside that memory. Subtract its offset.
    start = int(getenv(MARKS_VARIABLE.encode())) - shown.index(key) - len(key)
    if ctypes.string_at(start, len(shown)) != shown:
        raise OSError("a site hook has moved the environment")
    return start


def _file_stamp(file: str) -> _FileStamp | None:
    try:
        info = os.stat(file)
    except OSError:
        return None
    return _FileStamp(info.st_mtime_ns, info.st_size, info.st_ino)


def _list_native_libraries() -> set[str]:
    """Return the files of all loaded native code."""
    # Each line is: addresses, permissions, offset, device, inode, path.
    mappings = (line.split(maxsplit=5) for line in Path("/proc/self/maps").read_text().splitlines())
    return {fields[-1] for fields in mappings if "x" in fields[1] and fields[-1].startswith("/")}


def _thread_setters(libraries: set[str]) -> list[tuple[str, Callable[[int], None]]]:
    """Return (name, C function) for each function in ``libraries`` that sizes a thread pool.

    Skip a function if its library's own variable for the number of threads is set, because the
    library prefers that variable.
    """
    # Use the address as the key, because a library also shows the functions of its dependencies.
    by_address = {}
    for file in libraries:
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(file, os.RTLD_NOLOAD)
            for name, preferred_variable in THREAD_SETTERS.items():
                if preferred_variable in os.environ:
                    continue
                setter = getattr(library, name, None)
                if setter is not None:
                    by_address[ctypes.cast(setter, ctypes.c_void_p).value] = name, setter
    return list(by_address.values())
