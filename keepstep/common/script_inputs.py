"""Records the modules, files and variables that a script under `keepstep launch` depends on.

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
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import update_wrapper
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any

from keepstep.common.user_code import is_called_by_script, is_installed
from keepstep.patches.launching import SCRIPT_INPUTS, VARIABLE_READS
from keepstep.system.nfs import revalidate

# The kinds of entries. An OUTPUT is a FILE that the run writes, and the START is the launch's own.
START, FILE, OUTPUT, VARIABLE = "start", "file", "output", "variable"
MAX_HASHED_BYTES = 64 << 20
_MAX_LISTED_NAMES = 10_000
_HANDWRITTEN = re.compile(r"\.(py|(ba|z)?sh|ya?ml|json\w*|toml|ini|cfg|conf|gin|env|args|txt)$")
_INTERPRETER = re.compile(r"python[\d.]*|(ba|da|z)?sh|env")


class InputLog:
    """A file with a line of JSON for each entry. Paths are relative to the launch's folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.entries: dict[tuple[str, str], Any] = {}
        with suppress(OSError):
            for line in revalidate(path).read_bytes().splitlines():
                with suppress(ValueError):  # a full disk has cut it off
                    kind, name, value = json.loads(line)
                    self.entries.setdefault((kind, name), value)

    def select(self, kind: str) -> dict[str, Any]:
        return {name: value for (its_kind, name), value in self.entries.items() if its_kind == kind}

    def add(self, kind: str, name: str, value: str = "") -> None:
        if (kind, name) not in self.entries:
            self.entries[kind, name] = value
            with suppress(OSError), io.FileIO(self.path, "a") as file:
                file.write(encode_entry(kind, name, value))

    def shorten(self, path: str) -> str:
        return os.path.relpath(path, self.entries[START, "folder"])


def encode_entry(kind: str, name: str, value: object) -> bytes:
    return f"\n{json.dumps([kind, name, value])}".encode()


def hash_file(path: str) -> str:
    """Return a hash of the content, or a large file's size and time. Empty if we cannot read it."""
    with suppress(OSError):
        status = os.stat(path)
        if status.st_size > MAX_HASHED_BYTES:
            return f"{status.st_size} {int(status.st_mtime)}"
        return hashlib.sha256(Path(path).read_bytes()).hexdigest()
    return ""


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


def record_inputs(log_path: str, arguments: Iterable[str]) -> None:
    """Record what this process depends on from now on, and the files that ``arguments`` name."""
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
    _watch_outputs(log)
    watch_environment(note_variable)
    SCRIPT_INPUTS.wrap(SourceFileLoader, get_code=get_code)


def _watch_outputs(log: InputLog) -> None:
    """Record which of the log's files this process writes."""
    folder = log.entries[START, "folder"]
    paths = [os.path.join(folder, name) for name in log.select(FILE) if not name.endswith(".py")]
    handwritten = set(filter(is_handwritten, paths))

    def note_rename(src: Any, dst: Any, **_: Any) -> None:
        if (FILE, name := log.shorten(dst)) in log.entries:
            log.add(OUTPUT, name)

    def note_open(file: Any, mode: str = "r", *_: Any, **__: Any) -> None:
        if "w" in mode or "a" in mode or "+" in mode:
            note_rename(None, file)

    def open_path(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        file = original(*args, **options)
        note_open(*args, **options)
        return file

    def note_if_changed(path: str, modified_at: float) -> None:
        with suppress(OSError):
            if os.path.getmtime(path) != modified_at:
                note_rename(None, path)

    # Native code may write the others, as ``torch.save`` does. So go by their time.
    for path in {*filter(os.path.isfile, paths)} - handwritten:
        atexit.register(note_if_changed, path, os.path.getmtime(path))
    if handwritten:
        SCRIPT_INPUTS.replace(io, open=_WatchedBuiltin(io, "open", note_open))
        SCRIPT_INPUTS.replace(builtins, open=io.open)
        renames = {name: _WatchedBuiltin(os, name, note_rename) for name in ("rename", "replace")}
        SCRIPT_INPUTS.replace(os, **renames)
        # The ``pathlib`` of Python 3.10 holds on to the original.
        SCRIPT_INPUTS.wrap(Path, open=open_path)
