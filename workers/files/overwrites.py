"""Keeps the files that a restarted script overwrites or deletes.

Before a restart, the files that the job has written are copied to ``held/GENERATION/``. A copy
moves to ``kept/`` once its file has lost those bytes. The other copies are removed at the end.
Nothing leaves ``kept/``, so later restarts cannot push out a good copy.

The folders are the only state. A generation takes over by renaming the folder, so an agent that has
been replaced finds nothing to remove.

A hook in the rank would miss ``torch.save``, HDF5 and shells, which write past Python. A hard link
instead of a copy would share each write in place.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path

from keepstep.reasons import EventReason
from workers.files.script_files import (
    GB,
    KEPT,
    OUTSIDE,
    SCRIPT_TOPS,
    ScriptFiles,
    describe_limit,
    format_file_name,
    format_file_names,
    is_transient,
)
from workers.files.tree import Changed, TickCallback, is_below
from workers.storage.confinement import find_root
from workers.storage.folders import CHUNK

HELD = "held"
MAX_FILES = 2000
MAX_SEARCHED = 100_000  # files below one folder
MAX_SEARCHED_OUTSIDE = 5000  # such a folder may be a dataset
QUICK_BYTES = 16 << 20  # even a fast recovery waits for these
# Up to this size, the newest file is copied first, because it is most likely a log.
SMALL_BYTES = 1 << 20
TAIL_BYTES = 1 << 20  # compared while ranks run, because a log changes all the time
EventCallback = Callable[[str, EventReason], None]


def select_newest(files: Mapping[str, os.stat_result], free_bytes: int) -> list[str]:
    """Return the newest files that fit into ``free_bytes``, the small ones first. PURE."""
    chosen: list[str] = []
    for name in sorted(files, key=lambda name: -files[name].st_mtime_ns):
        if files[name].st_size <= free_bytes and len(chosen) < MAX_FILES:
            chosen.append(name)
            free_bytes -= files[name].st_size
    return sorted(chosen, key=lambda name: max(SMALL_BYTES, files[name].st_size))


class OverwriteGuard:
    """Guards earlier files against one generation. All methods block, and raise OSError.

    ``is_routine``: whether the script would also have replaced that file without a restart. Its
    copy is kept without an event.
    """

    def __init__(
        self,
        files: ScriptFiles,
        generation: int,
        keep_gb: float,
        say: EventCallback,
        is_routine: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._files = files
        self._generation = generation
        self._keep_gb = keep_gb
        self._say = say
        self._top = f"{HELD}/{generation}"
        self._is_routine = is_routine
        self._began_ns = time.time_ns()
        self.has_copies = False
        self.places: set[str] = set()  # outside the job's folder, and searched to their end

    def hold(
        self,
        places: Iterable[str],
        tick: TickCallback,
        before_slow_copy: Callable[[], None] = lambda: None,
    ) -> None:
        """Copy what the job has written in its own folders and in ``places``."""
        self._take_over(tick)
        self.places = set(places)
        written = dict(
            found for top in (*SCRIPT_TOPS, *self.places) for found in self._list_written(top, tick)
        )
        held = self._list_held()
        chosen = self._select(written, held)
        self.has_copies = bool(chosen or held)
        # Ranks with a snapshot don't wait for a long search.
        missed = {name for name in chosen if written[name].st_mtime_ns > self._began_ns}
        copied_bytes = 0
        for name in (name for name in chosen if not _is_same(held.get(name), written[name])):
            copied_bytes += written[name].st_size
            if copied_bytes > QUICK_BYTES:
                before_slow_copy()
            try:
                self._copy(name, written[name], held.get(name), tick)
            except (Changed, PermissionError):
                missed.add(name)
        if missed:
            text = (
                "these files have no copy from before the restart, "
                f"because they changed first or are private: {format_file_names(missed)}"
            )
            self._say(text, EventReason.RECORD_INCOMPLETE)

    def describe_reach(self) -> str:
        places = ", ".join(
            filter(
                None,
                (
                    "its working directory",
                    "KEEPSTEP_CHECKPOINT_DIR",
                    format_file_names(self.places),
                ),
            )
        )
        remedy = "Save in one of these"
        if self._files.reaches_outside:
            remedy += (
                ", or put your folder's absolute path in `env`. "
                f"It may have up to {MAX_SEARCHED_OUTSIDE} files"
            )
        return (
            "if the restarted script overwrites its files, kept/ gets the old ones only from "
            f"these places: {places}. {remedy}"
        )

    def keep_overwritten(self, tick: TickCallback, thorough: bool = False) -> None:
        """Give the user the copies of files that have lost bytes.

        Unless ``thorough``, compare only the end of a large copy.
        """
        self._keep(
            [
                name
                for name, copy in self._list_held().items()
                if not self._has_survived(name, copy, tick, thorough)
            ]
        )

    def release(self, tick: TickCallback) -> None:
        """Remove the copies that were not needed. Call it when no restart follows."""
        self.keep_overwritten(tick, thorough=True)
        with contextlib.suppress(FileNotFoundError):
            self._files.move(self._top, f"{self._top}.released")
        self._files.remove(f"{self._top}.released")
        self.has_copies = False

    def _take_over(self, tick: TickCallback) -> None:
        for name in self._files.root.child(HELD).folders():
            if not name.isdecimal():
                self._files.remove(f"{HELD}/{name}")
                continue
            earlier = OverwriteGuard(self._files, int(name), self._keep_gb, self._say)
            earlier.keep_overwritten(tick)
            if self._files.stat(self._top) is None:
                with contextlib.suppress(FileNotFoundError):  # its agent has just released it
                    self._files.move(earlier._top, self._top)
            elif int(name) < self._generation:
                earlier.release(tick)

    def _list_written(self, top: str, tick: TickCallback) -> Iterator[tuple[str, os.stat_result]]:
        is_from_job = self._files.make_written_test(top)
        found = self._files.walk(top)
        limit = MAX_SEARCHED_OUTSIDE if is_below(top, OUTSIDE) else MAX_SEARCHED
        for name, info in islice(found, limit):
            tick()
            is_written = (
                stat.S_ISREG(info.st_mode)
                and info.st_size
                and is_from_job(info)
                and not is_transient(name)
            )
            if is_written and not (is_below(top, OUTSIDE) and _is_foreign(name, top, info)):
                yield name, info
        if next(found, None) is None:
            return
        if is_below(top, OUTSIDE):
            self.places.discard(top)
        else:
            text = (
                f"{format_file_name(top)} has over {limit} files, "
                "so a restart may overwrite some without a copy. Move data to `inputs`"
            )
            self._say(text, EventReason.RECORD_INCOMPLETE)

    def _list_held(self) -> dict[str, os.stat_result]:
        return {
            name.removeprefix(f"{self._top}/"): info
            for name, info in self._files.walk(self._top)
            if not is_transient(name)
        }

    def _select(
        self, written: Mapping[str, os.stat_result], held: Mapping[str, os.stat_result]
    ) -> list[str]:
        """Choose the files to hold, and remove the copies that must make room for newer ones."""
        allowed = int(self._keep_gb * GB) - sum(info.st_size for _, info in self._files.walk(KEPT))
        available = self._files.measure_spare_bytes() + sum(info.st_size for info in held.values())
        chosen = select_newest(written, min(allowed, available))
        left_out = written.keys() - chosen
        for name in left_out:
            if _is_same(held.get(name), written[name]):
                self._files.remove(f"{self._top}/{name}")
        if left_out:
            limits = f"Copies are limited to {MAX_FILES} files, {describe_limit(self._keep_gb)}"
            text = (
                "these files are lost if the restarted script overwrites them: "
                f"{format_file_names(left_out)}. {limits}. Download what you need"
            )
            self._say(text, EventReason.RECORD_INCOMPLETE)
        return chosen

    def _copy(
        self, name: str, info: os.stat_result, earlier: os.stat_result | None, tick: TickCallback
    ) -> None:
        if is_below(name, OUTSIDE) and not info.st_mode & (stat.S_IRGRP | stat.S_IROTH):
            # The whole project could download the copy.
            raise PermissionError(f"{format_file_name(name)} is private")
        if earlier and not self._has_survived(name, earlier, tick, thorough=True):
            self._keep([name])
        with self._files.creating(f"{self._top}/{name}") as temporary:
            self._files.write(
                temporary,
                self._files.read(name, info, tick),
                info.st_mtime_ns,
                durable=info.st_size > QUICK_BYTES,
            )

    def _has_survived(
        self, name: str, copy: os.stat_result, tick: TickCallback, thorough: bool
    ) -> bool:
        """Return whether a file still begins with the bytes of its copy."""
        tick()
        info = self._files.stat(name)
        if info is None or not stat.S_ISREG(info.st_mode) or info.st_size < copy.st_size:
            return False
        if _is_same(copy, info):
            return True
        start = 0 if thorough else max(0, copy.st_size - TAIL_BYTES)
        with (
            contextlib.suppress(FileNotFoundError),
            self._files.open(name) as new,
            self._files.open(f"{self._top}/{name}") as old,
        ):
            old.seek(start)
            new.seek(start)
            while (chunk := old.read(CHUNK)) and chunk == new.read(len(chunk)):
                tick()
            return not chunk
        return False

    def _keep(self, names: Iterable[str]) -> None:
        kept = []
        for name in names:
            target = self._files.choose_kept_name(name, f"before-generation-{self._generation}")
            with contextlib.suppress(FileNotFoundError):  # another agent on this machine was faster
                self._files.move(f"{self._top}/{name}", target)
                if not self._is_routine(name):
                    kept.append(target)
        if kept:
            text = (
                "the script replaced or deleted files from before its restart. "
                f"`keepstep download` has the old ones: {format_file_names(kept)}"
            )
            self._say(text, EventReason.FILES_KEPT)


def _is_same(copy: os.stat_result | None, info: os.stat_result) -> bool:
    return copy is not None and (copy.st_size, copy.st_mtime_ns) == (info.st_size, info.st_mtime_ns)


def _is_foreign(name: str, top: str, info: os.stat_result) -> bool:
    """Return whether a file belongs to another user or job, or is hidden, as credentials are."""
    return (
        info.st_uid != os.geteuid()
        or find_root(Path(name)) is not None
        or "/." in name.removeprefix(top)
    )
