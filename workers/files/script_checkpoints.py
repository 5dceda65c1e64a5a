"""Finds a script's own checkpoints: the files and folders that match ``restart.resume.when``."""

from __future__ import annotations

import hashlib
import os
import re
import stat
import uuid
from dataclasses import dataclass
from pathlib import Path

from workers.contract.group_spec import NUMBER, SAVED_PREFIX, ResumePolicy
from workers.files.script_files import SCRIPT_TOPS, make_written_test, resolve_name
from workers.files.tree import TickCallback, locate_file, read_unchanged, walk_files
from workers.storage.folders import LocalFolder


@dataclass(frozen=True)
class ScriptCheckpoint:
    """A file or a folder that matches the pattern."""

    path: str  # as the pattern has matched it
    root: LocalFolder  # the job's folder, or "/" for a match outside of it
    name: str  # where it lies below ``root``, after all links
    written_ns: int  # the mtime of its newest file; 0 if it came with the job's code
    number: int | None  # the last one in what the pattern's wildcards have matched

    @property
    def fingerprint(self) -> str:
        """A short hash that changes with every save."""
        return hashlib.sha256(ascii((self.name, self.written_ns)).encode()).hexdigest()[:16]


class ScriptCheckpoints:
    """The matches of the pattern ``policy.when`` for the job whose folder is ``home``.

    ``reaches_outside``: the job has our view of the machine, so it is not in a container.
    All methods block, and raise OSError.
    """

    def __init__(self, home: Path, policy: ResumePolicy, reaches_outside: bool) -> None:
        self._home = home
        self._root = LocalFolder(home, home)
        self._when = policy.when
        self._needs_number = policy.takes(NUMBER)
        self._reaches_outside = reaches_outside
        self._base = home / ("saved" if policy.when.startswith(SAVED_PREFIX) else "work")

    def format_path(self, checkpoint: ScriptCheckpoint) -> str:
        """Return the path that replaces ``{newest}`` in the script's arguments."""
        if self._when.startswith(SAVED_PREFIX):
            return str(self._base / checkpoint.path)
        return checkpoint.path

    def list_newest_first(self, tick: TickCallback) -> list[ScriptCheckpoint]:
        """Return the matches that hold data, by time, and then by the numbers in their names."""
        pattern = Path(self._when.removeprefix(SAVED_PREFIX))
        by_name = {}  # a link and its target are one checkpoint
        # The anchor is "/" for an absolute pattern, which then replaces the base.
        for match in (self._base / pattern.anchor).glob(str(pattern).lstrip("/")):
            tick()
            path = str(match if pattern.anchor else match.relative_to(self._base))
            # As in a shell, a wildcard must not match a name that begins with a dot.
            is_hidden = f"/{path}".count("/.") > f"/{pattern}".count("/.")
            if not is_hidden and (checkpoint := self._read_match(path)):
                by_name[checkpoint.name] = checkpoint
        return sorted(by_name.values(), key=_age_key, reverse=True)

    def _read_match(self, path: str) -> ScriptCheckpoint | None:
        """Return the checkpoint at ``path``; None if it is empty or out of the job's reach.

        If the script takes a number, a name without one, such as "model_final.pt", is None too.
        """
        number = _find_number(path, str(Path(self._when.removeprefix(SAVED_PREFIX))))
        if number is None and self._needs_number:
            return None
        real = Path(os.path.realpath(self._base / path))
        name = resolve_name(self._home, real)
        home = self._home.resolve()
        is_outside = not (real.is_relative_to(home) or home.is_relative_to(real))
        if name is not None and name not in SCRIPT_TOPS:
            root = self._root
        elif self._reaches_outside and is_outside:
            root, name = LocalFolder(Path("/")), str(real).lstrip("/")
        else:
            return None
        files = [info for _, info in walk_files(root, name) if stat.S_ISREG(info.st_mode)]
        if not any(info.st_size for info in files):
            return None
        if root is self._root:
            files = list(filter(make_written_test(root), files))
        written_ns = max((info.st_mtime_ns for info in files), default=0)
        return ScriptCheckpoint(path, root, name, written_ns, number)

    def copy_in(self, checkpoint: ScriptCheckpoint, tick: TickCallback) -> bool:
        """Copy another job's checkpoint to the same path in this job, with its times.

        Return False if that path leads out of this job's folder.
        """
        name = resolve_name(self._home, self._base / checkpoint.path)
        if name is None:
            return False
        # No pattern matches this name, so an interrupted copy never counts as a checkpoint.
        temporary = f".incoming-{uuid.uuid4().hex}"
        try:
            self._copy_files(checkpoint, temporary, tick)
            folder, base = locate_file(self._root, name)
            folder.make()
            folder.child(base).remove_all()  # the job's code may have an older one
            with self._root.entered() as source, folder.entered() as target:
                os.replace(temporary, base, src_dir_fd=source, dst_dir_fd=target)
        finally:
            self._root.child(temporary).remove_all()
        return True

    def _copy_files(self, checkpoint: ScriptCheckpoint, target: str, tick: TickCallback) -> None:
        for file, info in walk_files(checkpoint.root, checkpoint.name):
            if stat.S_ISREG(info.st_mode):
                folder, base = locate_file(self._root, target + file.removeprefix(checkpoint.name))
                folder.write(base, read_unchanged(checkpoint.root, file, info, tick))
                with folder.open(base) as copy:
                    os.utime(copy.fileno(), ns=(info.st_mtime_ns, info.st_mtime_ns))


def _find_number(path: str, pattern: str) -> int | None:
    """Return 60 for "v2/state_0060_rank0.pt" and "v2/state_*_rank0.pt"."""
    literals = re.split(r"\*\*/|[*?]|\[.*?\]", pattern)
    varying = path.removeprefix(literals[0]).removesuffix(literals[-1])
    numbers = re.findall(r"[0-9]{1,18}", varying)
    return int(numbers[-1]) if numbers else None


def _age_key(checkpoint: ScriptCheckpoint) -> tuple[int, list[int], str]:
    numbers = [int(digits) for digits in re.findall(r"\d+", checkpoint.name)]
    return checkpoint.written_ns, numbers, checkpoint.name
