"""Records the files, folders and variables that a script under `keepstep launch` depends on.

The launch begins the log with the state at its start. Rank 0's processes append what they find,
at once, so that a kill loses nothing. An entry's first value stays. Values are hashes.

We use no audit hook: it would run for each ``id()``, which PyTorch calls to hash a tensor.
"""

from __future__ import annotations

import atexit
import builtins
import hashlib
import io
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import lru_cache, update_wrapper
from importlib.machinery import SourceFileLoader
from itertools import filterfalse, islice, pairwise
from pathlib import Path
from typing import Any

from keepstep.common.user_code import is_called_by_script, is_installed
from keepstep.patches.launching import SCRIPT_INPUTS, VARIABLE_READS
from keepstep.system.nfs import revalidate

# The kinds of entries. A FILE is imported or named, other files are OPENED, and a FOLDER is named.
# An OUTPUT is one of those that the run writes. The START is the launch's own.
FILE, OPENED, FOLDER = "file", "opened", "folder"
START, OUTPUT, VARIABLE = "start", "output", "variable"
MAX_HASHED_BYTES = 64 << 20
MAX_TEXT_BYTES = 128 << 10
MAX_OPENED_FILES = 1000
MAX_FOLDER_ENTRIES = 10_000
_MAX_CLOCK_LAG_S = 30
_MAX_LISTED_NAMES = 10_000
_HANDWRITTEN = re.compile(r"\.(py|(ba|z)?sh|ya?ml|json\w*|toml|ini|cfg|conf|gin|env|args|txt)$")
_INTERPRETER = re.compile(r"python[\d.]*|(ba|da|z)?sh|env")
_OFTEN_GENERATED = re.compile(r"(?!.*(conf|cfg|param)).*\.(json\w*|txt)")
_SYSTEM_FOLDERS = ("/proc", "/sys", "/dev", "/run", "/etc", "/usr", "/tmp", "/var/tmp")
# Hidden and temporary files, caches, logs and secrets change without changing a result.
_INCIDENTAL_PATH = re.compile(
    r"(^|/)(\.[^./]|tmp|wandb/)|cache|\.(log|out|err|lock)$"
    r"|secret|credential|token(\.\w+)?$|\.(pem|key)$"
)
# A run may stop before its first write, so only the option shows that a folder is no input.
_NO_INPUT_OPTION = re.compile(r"^-[mo]$|(?<![a-z])(out|save(?!d)|log|result)")


class InputLog:
    """A file with a line of JSON for each entry. Paths are relative to the launch's folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.entries: dict[tuple[str, str], Any] = {}
        self._read_bytes = 0
        self.read()

    def read(self) -> None:
        """Read what other processes have added."""
        with suppress(OSError), io.FileIO(revalidate(self.path)) as file:
            file.seek(self._read_bytes)
            for line in file.readall().splitlines():
                with suppress(ValueError, TypeError):  # a full disk has cut it off
                    kind, name, value = json.loads(line)
                    self.entries.setdefault((kind, name), value)
            self._read_bytes = file.tell()

    def select(self, kind: str) -> dict[str, Any]:
        entries = self.entries.copy()  # other threads open files too
        return {name: value for (its_kind, name), value in entries.items() if its_kind == kind}

    def add(self, kind: str, name: str, value: object = "") -> None:
        if (kind, name) not in self.entries:
            self.entries[kind, name] = value
            with suppress(OSError), io.FileIO(self.path, "a") as file:
                file.write(encode_entry(kind, name, value))

    def shorten(self, path: str) -> str:
        return os.path.relpath(path, self.entries[START, "folder"])

    def is_incidental(self, path: str) -> bool:
        """Whether an absolute path is no input, even if the script reads it."""
        name = self.shorten(path)
        scratch = os.environ.get("TMPDIR") or "/tmp"
        folders = (*_SYSTEM_FOLDERS, scratch, sys.prefix, sys.base_prefix)
        is_system = name.startswith("..") and _is_below(path, folders)
        is_ours = _is_below(path, [str(self.path.parents[2])])
        return is_system or is_ours or bool(_INCIDENTAL_PATH.search(name)) or is_installed(path)


def _is_below(path: str, folders: Iterable[str]) -> bool:
    return any(f"{path}/".startswith(f"{folder.rstrip('/')}/") for folder in folders)


def encode_entry(kind: str, name: str, value: object) -> bytes:
    return f"\n{json.dumps([kind, name, value])}".encode()


def hash_file(path: str, max_bytes: int = MAX_HASHED_BYTES) -> str:
    """Return a hash of the content, or a larger file's size and time. Empty if it is no file."""
    with suppress(OSError):
        if os.path.isfile(path):  # reading a pipe would take its content away
            status = os.stat(path)
            if status.st_size > max_bytes:
                return f"{status.st_size} {int(status.st_mtime)}"
            with io.FileIO(path) as file:
                return hashlib.sha256(file.readall()).hexdigest()
    return ""


def hash_again(path: str, baseline: str) -> str:
    """Hash a file by the method that gave ``baseline``."""
    return hash_file(path, -1 if " " in baseline else MAX_HASHED_BYTES)


def hash_text(path: str) -> str:
    """Hash only small texts by their content, because a data set is too slow to read."""
    return hash_file(path, MAX_TEXT_BYTES if _HANDWRITTEN.search(path) else -1)


def hash_folder(folder: str) -> dict[str, str]:
    """Return a hash for each path below ``folder``. Only the topmost texts are read."""
    return {
        name: hash_text(f"{folder}/{name}")
        if index < MAX_OPENED_FILES
        else hash_file(f"{folder}/{name}", -1)
        for index, name in enumerate(_walk(folder))
    }


def _walk(folder: str) -> list[str]:
    """Return the relative paths below ``folder``, level by level. Modules count by their import."""
    names, room = [""], MAX_FOLDER_ENTRIES
    for parent in names:
        if room and (not parent or parent.endswith("/")):
            with suppress(OSError), os.scandir(f"{folder}/{parent}") as listing:
                found = [
                    parent + entry.name + "/" * entry.is_dir() for entry in islice(listing, room)
                ]
                room -= len(found)
                names += sorted(filterfalse(_INCIDENTAL_PATH.search, found))
    return [name for name in names[1:] if not name.endswith(".py")]


def find_named_folders(log: InputLog, command: Sequence[str]) -> list[str]:
    """Return the folders in words such as `data` or `--data=a,b` that may hold inputs."""
    folders: list[str] = []
    for previous, word in pairwise(["", *command]):
        key, _, values = word.rpartition("=")
        option = key or (previous if previous.startswith("-") and "=" not in previous else "")
        if not _NO_INPUT_OPTION.search(option):
            folders += filter(os.path.isdir, map(os.path.expanduser, values.split(",")))
    # Everything that the user does happens in the launch's own folder.
    return [
        path
        for path in map(os.path.abspath, folders)
        if not log.is_incidental(path) and not _is_below(log.entries[START, "folder"], [path])
    ]


def find_named_files(command: Iterable[str]) -> list[str]:
    """Return the existing files in words such as `a.yaml`, `--config=a.yaml,b.yaml` or `@args`."""
    pieces = (piece for word in command for piece in (word, *re.split("[=,]", word)))
    paths = dict.fromkeys(os.path.expanduser(piece.removeprefix("@")) for piece in pieces)
    files = (os.path.abspath(path) for path in paths if os.path.isfile(path))
    return [file for file in files if not _INTERPRETER.fullmatch(os.path.basename(file))]


def is_handwritten(path: str) -> bool:
    """Whether it is code or configuration, which people also edit while a job runs."""
    with suppress(OSError), io.FileIO(path) as file:
        return bool(_HANDWRITTEN.search(path)) or file.read(2) == b"#!"
    return False


def watch_environment(on_read: Callable[[str], None]) -> ExitStack:
    """Call ``on_read`` with each variable that Python code looks up. Close the result to end it."""
    environ_class: Any = type(os.environ)
    original_iter = environ_class.__iter__
    original_getitem = environ_class.__getitem__
    # A copy of all variables is mostly for a subprocess, so it does not count as a read. It looks
    # up the very objects that the iteration has created for the names.
    listed_names_by_id: dict[int, str | bytes] = {}

    def note_listed(name: str | bytes) -> None:
        if len(listed_names_by_id) > _MAX_LISTED_NAMES:
            for oldest in list(listed_names_by_id)[: _MAX_LISTED_NAMES // 2]:
                listed_names_by_id.pop(oldest, None)
        if len(name) > 1 or not name.isalpha():  # Python has only one object for each letter
            listed_names_by_id[id(name)] = name

    def note_read(name: object) -> None:
        if id(name) not in listed_names_by_id and isinstance(name, str | bytes):
            on_read(os.fsdecode(name))

    # torch.compile cannot trace these two. With this mark, it calls them once instead.
    for function in (note_listed, note_read):
        function._dynamo_marked_constant = True  # type: ignore[attr-defined]

    def recording_iter(environ: object) -> Iterator[str | bytes]:
        for name in original_iter(environ):
            note_listed(name)
            yield name

    def recording_getitem(environ: object, name: str | bytes) -> object:
        note_read(name)
        return original_getitem(environ, name)

    return VARIABLE_READS.replace(
        environ_class, __getitem__=recording_getitem, __iter__=recording_iter
    )


class _WatchedBuiltin:
    """Calls ``note`` before a builtin. Unlike a function, it never turns into a class's method."""

    def __init__(self, module: Any, name: str, note: Callable[..., None]) -> None:
        self._original, self._note = getattr(module, name), note
        update_wrapper(self, self._original).__module__ = module.__name__

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        with suppress(TypeError, ValueError, OSError):  # a descriptor, or the script's mistake
            self._note(*args, **options)
        return self._original(*args, **options)

    def __reduce__(self) -> str:
        return str(self._original.__name__)


def record_inputs(log_path: str, arguments: Sequence[str]) -> None:
    """Record what this process depends on from now on, and the paths that ``arguments`` name."""
    log = InputLog(Path(log_path))
    if (START, "folder") not in log.entries:  # this node cannot see the run's folder
        return

    def note_file(path: str) -> None:
        if not is_installed(path) and (FILE, log.shorten(path)) not in log.entries:
            log.add(FILE, log.shorten(path), hash_file(path))

    def note_variable(name: str) -> None:
        if (VARIABLE, name) not in log.entries and is_called_by_script(behind=__name__):
            log.add(VARIABLE, name)

    def get_code(original: Callable[..., Any], loader: Any, fullname: str) -> Any:
        note_file(str(loader.path))
        return original(loader, fullname)

    for path in find_named_files(arguments):
        note_file(path)
    for path in find_named_folders(log, arguments):
        if (FOLDER, log.shorten(path)) not in log.entries:
            log.add(FOLDER, log.shorten(path), hash_folder(path))
    if "--multiprocessing-fork" not in arguments:  # a loader starts its workers in each epoch
        atexit.register(record_outputs, log, log.entries[START, "folder"], float("inf"))
    _watch_files(log)
    watch_environment(note_variable)
    SCRIPT_INPUTS.wrap(SourceFileLoader, get_code=get_code)


def record_outputs(log: InputLog, folder: str, ended_at: float) -> None:
    """Record which files and folders have changed while the launch ran, and so are its outputs.

    Native code such as ``torch.save`` writes unseen, and so do other ranks. So go by the time.
    ``folder``: where the launch's folder is now.
    """

    def was_written(path: str, baseline: str | None) -> bool:
        existing = path
        while not os.path.exists(existing):  # a removal sets the time of the folder
            existing = os.path.dirname(existing)
        # A file that was moved here keeps its old time. The file server's clock may be behind ours.
        started_at = log.entries[START, "time"] - _MAX_CLOCK_LAG_S
        is_in_time = started_at <= os.path.getmtime(existing) <= ended_at
        return is_in_time and (baseline is None or hash_again(path, baseline) != baseline)

    for (kind, name), baseline in log.entries.copy().items():
        path = os.path.abspath(os.path.join(folder, name))
        with suppress(OSError):
            if kind == FOLDER and (OUTPUT, name) not in log.entries:
                below = {*baseline, *_walk(path)}
                if any(was_written(f"{path}/{file}", baseline.get(file)) for file in below):
                    log.add(OUTPUT, name)
            elif kind in (FILE, OPENED) and was_written(path, baseline):
                may_be_generated = kind == OPENED and _OFTEN_GENERATED.fullmatch(name)
                if may_be_generated or not is_handwritten(path):
                    log.add(OUTPUT, name)


def _watch_files(log: InputLog) -> None:
    """Record which files this process reads, and which of the log's files it writes."""
    is_full = False

    @lru_cache(maxsize=MAX_OPENED_FILES)
    def note_read(path: str) -> None:
        nonlocal is_full
        if log.is_incidental(path) or (FILE, name := log.shorten(path)) in log.entries:
            return
        log.read()  # the limit is shared, because a loader forks new workers in each epoch
        is_full = len(log.select(OPENED)) >= MAX_OPENED_FILES
        if not is_full and (OPENED, name) not in log.entries and os.path.isfile(path):
            log.add(OPENED, name, hash_text(path))
            if os.path.getmtime(path) >= log.entries[START, "time"]:
                log.add(OUTPUT, name)

    def note_rename(src: Any, dst: Any, **_: Any) -> None:
        name = log.shorten(os.fsdecode(dst))
        if (FILE, name) in log.entries or (OPENED, name) in log.entries:
            log.add(OUTPUT, name)

    def note_open(file: Any, mode: str = "r", *_: Any, **__: Any) -> None:
        # ``numpy.memmap`` opens with "r+b" by default, mostly to read.
        if "r" not in mode or ("+" in mode and "b" not in mode):
            note_rename(None, file)
        elif not is_full:
            note_read(os.path.abspath(os.fsdecode(file)))

    def open_path(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        file = original(*args, **options)
        note_open(*args, **options)
        return file

    SCRIPT_INPUTS.replace(io, open=_WatchedBuiltin(io, "open", note_open))
    SCRIPT_INPUTS.replace(builtins, open=io.open)
    renames = {name: _WatchedBuiltin(os, name, note_rename) for name in ("rename", "replace")}
    SCRIPT_INPUTS.replace(os, **renames)
    # The ``pathlib`` of Python 3.10 holds on to the original.
    SCRIPT_INPUTS.wrap(Path, open=open_path)
