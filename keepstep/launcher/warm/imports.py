"""Import a framework and perhaps a job's libraries, and later make a fork look as if another job
had imported them.

An import depends on more than code. It reads and sets variables, remembers the current and the
temporary folder, sizes thread pools and draws random seeds. We record these in the warm launcher.
The fork puts them right, or refuses the job.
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
from keepstep.launcher.preload.libraries import KNOWN, NOT_INHERITED, READS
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
    arguments: dict[str, str]
    secrets: set[str]
    folder: set[str]
    relative_paths: dict[str, str]
    command: list[str]


class WarmImports:
    """Imports ``framework``. Raises ImportError. Call ``seal`` before the first fork.

    ``read``: the variables that the imports read. ``first_job``: the one for which it has imported,
    if any, with the result ``ready``.
    """

    def __init__(self, framework: str) -> None:
        self._framework = framework
        self._began = time.time_ns()
        self._environment = dict(os.environ)
        self._proc_environment = _locate_proc_environment()
        self._path = [folder for folder in sys.path if not is_below(folder, os.getcwd())]
        self._packages = list_packages(self._path)
        self._files: dict[str, tuple[int, int, int] | None] = {}
        with _recording_exports() as self._exports, record_environment_reads() as read:
            problem = preload_framework(framework)
            if problem is not None:
                raise ImportError(problem)
        self.read = set(read)
        self._frameworks = KNOWN.keys() & sys.modules.keys()  # a library may bring another one
        self.first_job: ImportInputs | None = None
        self.ready: Ready | None = None

    def add_libraries(self, env: Mapping[str, str], config: LauncherConfig, careful: bool) -> None:
        """Import a job's libraries.

        This process has its folder and the variables ``env``. Raises ForkRefusedError and
        UnsafeImportError.
        """
        self._environment, self._began = dict(env), time.time_ns()
        changed = {name for name, _ in os.environ.items() ^ env.items()}
        self._exports = {name: os.environ.get(name) for name in {*self._exports, *changed}}
        self.first_job = self._read_inputs(config)
        missing = [
            value for value in env.values() if not os.path.isabs(value) and not os.path.isdir(value)
        ]
        with _recording_exports() as self._library_exports:
            self.ready = load_libraries(config, careful)
        if self.ready.cold != find_cold_reason(config):
            raise ForkRefusedError(self.ready.cold)
        # Such as a relative TRITON_CACHE_DIR.
        self._made_folders = list(filter(os.path.isdir, missing))
        self.read = self.read.union(*READS.values())
        parse_import_actions.cache_clear()

    def _read_inputs(self, config: LauncherConfig) -> ImportInputs:
        problem = apply_launch(config)
        if problem:
            raise ForkRefusedError(problem)
        program = parse_job_program(config)
        libraries = find_job_libraries(config, self._frameworks)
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
        """Record the files and paths that the imports depend on."""
        self._paths = paths = RememberedPaths(os.getcwd(), tmp)
        records = (
            self._environment,
            self._exports,
            *((self.first_job.environment, self._library_exports) if self.first_job else ()),
        )
        paths.places = [
            place for place in paths.places if not any(place[0] is record for record in records)
        ]
        names = (
            self.first_job.environment.keys() - {MARKS_VARIABLE, CONTAINER_VARIABLES}
            if self.first_job
            else set()
        )
        # A library keeps a copy of the variables.
        if any(key == _TRACER for _, key, _ in paths.places):
            self.read |= names
        if names and (hook := _read_own_site_hook()) is not None:
            self.read |= {
                name for name in names if not name.startswith("KEEPSTEP_") or name in hook
            }
        libraries = _libraries()
        loaded = {
            getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())
        } | libraries
        files = [
            file
            for file in loaded
            if isinstance(file, str) and os.path.isabs(file) and not is_below(file, tmp)
        ]
        self._files = {file: _stamp(file) for file in files} | self._files
        self._torn = any(
            stamp and self._began <= stamp[0] <= time.time_ns() for stamp in self._files.values()
        )
        self._thread_setters = [] if self.first_job else _thread_setters(libraries)
        opened = map(os.path.realpath, Path("/proc/self/fd").iterdir())
        self.holds_job_files = any(is_below(file, paths.cwd) for file in (*files, *opened))

    def outdated(self) -> bool:
        """Return whether a package was installed or removed, or a loaded file has changed, since
        the import began.
        """
        return (
            self._torn
            or list_packages(self._path) != self._packages
            or any(_stamp(file) != was for file, was in self._files.items())
        )

    def accept_job(self, env: Mapping[str, str], config: LauncherConfig) -> None:
        """In a fork, continue as if this job had done the imports.

        Raises ForkRefusedError and OSError.
        """
        self.enter(env, config.cwd)
        if self.first_job is None or self.ready is None:
            reason = find_refusal_reason(env, self._environment, self.read)
            if reason:
                raise ForkRefusedError(reason)
            return
        depends_on_code = any(
            not reason.endswith(NOT_INHERITED) for reason in self.ready.left_to_ranks.values()
        )
        # Then those paths must not move.
        names_folder = any(self._paths.cwd in text for text in (*env.values(), *config.command))
        if os.getcwd() != self._paths.cwd and (
            self.holds_job_files or depends_on_code or names_folder or not self._paths.is_movable
        ):
            raise ForkRefusedError("the imports depend on the folder of another job")
        of_script = _names_in_script(config) | find_argument_variables(
            env, self._environment, config.command, self.first_job.command
        )
        self._compare_variables(env, self._environment, of_script)
        self._compare_inputs(self._read_inputs(config), self.first_job, of_script)
        self._export(self._library_exports)
        if find_cold_reason(config) != self.ready.cold:
            raise ForkRefusedError("the script would notice the imports of another job")
        for folder in self._made_folders:
            os.makedirs(folder, exist_ok=True)

    def _compare_inputs(self, job: ImportInputs, first: ImportInputs, of_script: set[str]) -> None:
        if (job.libraries, job.secrets, job.folder) != (
            first.libraries,
            first.secrets,
            first.folder,
        ):
            raise ForkRefusedError("the job has other imports, secrets or settings files")
        if any(name in self.read for name, _ in job.arguments.items() ^ first.arguments.items()):
            raise ForkRefusedError("an import has read other arguments")
        leads_elsewhere = {
            name for name, _ in job.relative_paths.items() ^ first.relative_paths.items()
        } & self.read
        if leads_elsewhere and os.getcwd() != self._paths.cwd:
            raise ForkRefusedError(f"{min(leads_elsewhere)} has led the imports to other files")
        exported = {
            name: job.environment[name] for name in self._exports if name in job.environment
        }
        # Now with the settings of `accelerate launch`.
        self._compare_variables(job.environment, first.environment | exported, of_script)

    def _compare_variables(
        self, job: Mapping[str, str], first: dict[str, str], of_script: set[str]
    ) -> None:
        if "PYTHONPATH" in first:  # ``sys.path`` has moved too
            first = first | {"PYTHONPATH": self._paths.translate(first["PYTHONPATH"])}
        if first.get("HOME") == self._paths.tmp:  # as in a container
            first = first | {"HOME": self._paths.translate(first["HOME"])}
        names = find_differing_variables(job, first, self.read, of_script)
        if names:
            raise ForkRefusedError(f"the imports have seen another {', '.join(names[:5])}")

    def enter(self, env: Mapping[str, str], cwd: str) -> None:
        """In a fork, take these variables and folders. Raises OSError."""
        os.chdir(cwd)
        os.environ.clear()
        os.environ.update(env)
        tempfile.tempdir = None
        self._paths.move(os.getcwd(), tempfile.gettempdir())
        tempfile.tempdir = None  # a script may still choose another
        self._export(self._exports)

    def _export(self, exports: Mapping[str, str | None]) -> None:
        for name, value in exports.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = self._paths.translate(value)

    def show_marks(self, env: Mapping[str, str]) -> None:
        """Show KeepStep's variables in /proc, where sweeps look for a job's processes, and erase
        those of another job.

        Raises OSError.
        """
        marks = b"".join(
            os.fsencode(f"\0{name}={value}")
            for name, value in env.items()
            if name.startswith("KEEPSTEP_")
        )
        address = self._proc_environment
        for entry in Path("/proc/self/environ").read_bytes().split(b"\0"):
            name, _, value = os.fsdecode(entry).partition("=")
            if name == MARKS_VARIABLE:
                ctypes.memmove(address + len(name) + 1, marks.rjust(MARKS_CAPACITY), MARKS_CAPACITY)
            elif env.get(name) != value and name not in MAY_DIFFER:
                # Readers stop at an empty entry.
                ctypes.memmove(address, b"_=".ljust(len(entry)), len(entry))
            address += len(entry) + 1
        if marks not in Path("/proc/self/environ").read_bytes():
            raise OSError("/proc does not show the job's marks")

    def renew(self) -> None:
        """In a fork, size the thread pools, and draw the random values that no two jobs
        may share.
        """
        # The import had one.
        for name, setter in self._thread_setters if os.environ.get(THREADS) != "1" else ():
            threads = int(os.environ[THREADS])
            setter(min(threads, len(os.sched_getaffinity(0))) if name in _OPENBLAS else threads)
        for module in sys.modules.keys() & {"multiprocessing", "multiprocess"}:
            sys.modules[module].current_process().authkey = os.urandom(32)
        if (
            self.first_job is None
            and (after_fork := FRAMEWORKS[self._framework].after_fork) is not None
        ):
            pkgutil.resolve_name(after_fork)()


def _names_in_script(config: LauncherConfig) -> set[str]:
    program = parse_job_program(config)
    return (
        set()
        if program is None
        else ImportScan(program_folders(program, os.environ)).find_quoted_names(program)
    )


@contextlib.contextmanager
def _recording_exports() -> Iterator[dict[str, str | None]]:
    """Yield a dict that gets the variables that the block changes.

    None: it has removed that one.
    """
    exports: dict[str, str | None] = {}
    before = dict(os.environ)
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
    """Return the code that PYTHONPATH has brought, and that ran before we could watch it."""
    file = getattr(sys.modules.get("sitecustomize"), "__file__", None) or ""
    is_own = any(
        is_below(file, os.path.abspath(folder))
        for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep)
    )
    return Path(file).read_text(errors="replace") if is_own else None


def _locate_proc_environment() -> int:
    """Return the address of the memory that /proc shows as our environment."""
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_void_p
    shown = Path("/proc/self/environ").read_bytes()
    key = f"{MARKS_VARIABLE}=".encode()
    start = int(getenv(MARKS_VARIABLE.encode())) - shown.index(key) - len(key)
    if ctypes.string_at(start, len(shown)) != shown:
        raise OSError("a site hook has moved the environment")
    return start


def _stamp(file: str) -> tuple[int, int, int] | None:
    try:
        info = os.stat(file)
    except OSError:
        return None
    return info.st_mtime_ns, info.st_size, info.st_ino


def _libraries() -> set[str]:
    """Return the files of all loaded native code."""
    mappings = (line.split(maxsplit=5) for line in Path("/proc/self/maps").read_text().splitlines())
    return {fields[-1] for fields in mappings if "x" in fields[1] and fields[-1].startswith("/")}


def _thread_setters(libraries: set[str]) -> list[tuple[str, Callable[[int], None]]]:
    found = {}
    for file in libraries:
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(file, os.RTLD_NOLOAD)
            for name, preferred in THREAD_SETTERS.items():
                if (
                    preferred not in os.environ
                    and (setter := getattr(library, name, None)) is not None
                ):
                    # A library also shows those of its dependencies.
                    found[ctypes.cast(setter, ctypes.c_void_p).value] = name, setter
    return list(found.values())
