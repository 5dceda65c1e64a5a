"""Keeps the files that a restarted script overwrites or deletes.

Before a restart, the files that the job has written are copied to ``held/GENERATION/``. A copy
moves to ``kept/`` once its file has lost those bytes. The other copies are removed at the end.
Nothing leaves ``kept/``, so later restarts cannot push out a good copy.

The folders are the only state. A generation takes over by renaming the folder, so an agent that has
been replaced finds nothing to remove.

A hook in the rank would miss ``torch.save``, HDF5 and shells, which write past Python. A hard link
instead of a copy would share each write in place.

A *place* is a file or a folder outside the job's folder where the job may write. The callback
``tick`` reports progress, and raises once the work has been given up.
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
    """Return the newest files that fit into ``free_bytes``, in the order of copying. PURE.

    Small files come first, and among them the newest, which is most likely a log. The larger ones
    follow by size.
    """
    chosen: list[str] = []
    for name in sorted(files, key=lambda name: -files[name].st_mtime_ns):
        if files[name].st_size <= free_bytes and len(chosen) < MAX_FILES:
            chosen.append(name)
            free_bytes -= files[name].st_size
    # All files up to SMALL_BYTES have the same key, so they keep their order, the newest first.
    return sorted(chosen, key=lambda name: max(SMALL_BYTES, files[name].st_size))


class OverwriteGuard:
    """Keeps copies of the job's earlier files, in case the ranks of one generation overwrite them.

    All methods block, and raise OSError.

    ``is_routine``: says whether the script would also have replaced a file without a restart. The
    copy of such a file is kept without an event.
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
        self._report = say
        self._held_folder = f"{HELD}/{generation}"
        self._is_routine = is_routine
        self._began_ns = time.time_ns()
        self.has_copies = False
        # The places outside the job's folder that we cover fully.
        self.outside_places: set[str] = set()

    def hold_copies(
        self,
        places: Iterable[str],
        tick: TickCallback,
        before_slow_copy: Callable[[], None] = lambda: None,
    ) -> None:
        """Copy what the job has written in its own folders and in ``places``.

        Once the copies exceed QUICK_BYTES, ``before_slow_copy`` is called before each further one.
        """
        self._take_over_earlier_copies(tick)
        self.outside_places = set(places)
        written: dict[str, os.stat_result] = {}
        for top in (*SCRIPT_TOPS, *self.outside_places):
            written.update(self._list_written(top, tick))
        held = self._list_held()
        chosen = self._select_files_to_hold(written, held)
        self.has_copies = bool(chosen or held)
        # Ranks with a snapshot don't wait for a long search, so they may have changed files by now.
        missed = {name for name in chosen if written[name].st_mtime_ns > self._began_ns}
        copied_bytes = 0
        for name in chosen:
            if _has_same_size_and_time(held.get(name), written[name]):  # we have a current copy
                continue
            copied_bytes += written[name].st_size
            if copied_bytes > QUICK_BYTES:
                before_slow_copy()
            try:
                self._hold_copy(name, written[name], held.get(name), tick)
            except (Changed, PermissionError):
                missed.add(name)
        if missed:
            text = (
                "these files have no copy from before the restart, "
                f"because they changed first or are private: {format_file_names(missed)}"
            )
            self._report(text, EventReason.RECORD_INCOMPLETE)

    def describe_reach(self) -> str:
        """Return a sentence that tells the user which places are guarded."""
        places = "its working directory, KEEPSTEP_CHECKPOINT_DIR"
        outside_places = format_file_names(self.outside_places)
        if outside_places:
            places += f", {outside_places}"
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
        """Move the copies of files that have lost bytes to ``kept/``, where the user finds them.

        Unless ``thorough``, compare only the end of a large copy.
        """
        overwritten = [
            name
            for name, copy in self._list_held().items()
            if not self._has_survived(name, copy, tick, thorough)
        ]
        self._move_to_kept(overwritten)

    def release(self, tick: TickCallback) -> None:
        """Remove the copies that were not needed. Call it when no restart follows."""
        self.keep_overwritten(tick, thorough=True)
        # Rename the folder first, so that no later generation takes over a half-removed one.
        with contextlib.suppress(FileNotFoundError):
            self._files.move(self._held_folder, f"{self._held_folder}.released")
        self._files.remove(f"{self._held_folder}.released")
        self.has_copies = False

    def _take_over_earlier_copies(self, tick: TickCallback) -> None:
        """Take over the copies of an earlier generation, so that we need not copy the files again.

        First, the copies of files that were overwritten move to ``kept/``. We can rename only one
        folder to ours, so the copies of other earlier generations are removed.
        """
        for name in self._files.root.child(HELD).folders():
            if not name.isdecimal():  # not a generation's, such as the rest of a ``release``
                self._files.remove(f"{HELD}/{name}")
                continue
            # A later generation means that this agent was replaced. Its successor needs those.
            if int(name) > self._generation:
                continue
            earlier = OverwriteGuard(self._files, int(name), self._keep_gb, self._report)
            earlier.keep_overwritten(tick)
            if self._files.stat(self._held_folder) is None:
                with contextlib.suppress(FileNotFoundError):  # its agent has just released it
                    self._files.move(earlier._held_folder, self._held_folder)
            elif int(name) < self._generation:
                earlier.release(tick)

    def _list_written(self, top: str, tick: TickCallback) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the files below ``top`` that the job has written, with their status.

        We search only a limited number of files. If one of the job's own folders has more, warn
        the user. If a place outside has more, no longer list it among those that we guard fully.
        """
        is_from_job = self._files.make_written_test(top)
        entries = self._files.walk(top)
        limit = MAX_SEARCHED_OUTSIDE if is_below(top, OUTSIDE) else MAX_SEARCHED
        for name, info in islice(entries, limit):
            tick()
            is_written = (
                stat.S_ISREG(info.st_mode)
                and info.st_size
                and is_from_job(info)
                and not is_transient(name)
            )
            # Outside, leave out hidden files, and those of other users and other jobs.
            if is_written and not (is_below(top, OUTSIDE) and _is_foreign(name, top, info)):
                yield name, info
        has_searched_all = next(entries, None) is None
        if has_searched_all:
            return
        if is_below(top, OUTSIDE):
            self.outside_places.discard(top)
        else:
            text = (
                f"{format_file_name(top)} has over {limit} files, "
                "so a restart may overwrite some without a copy. Move data to `inputs`"
            )
            self._report(text, EventReason.RECORD_INCOMPLETE)

    def _list_held(self) -> dict[str, os.stat_result]:
        """Return the status of each of our copies, by the name of its original."""
        return {
            name.removeprefix(f"{self._held_folder}/"): info
            for name, info in self._files.walk(self._held_folder)
            if not is_transient(name)
        }

    def _select_files_to_hold(
        self, written: Mapping[str, os.stat_result], held: Mapping[str, os.stat_result]
    ) -> list[str]:
        """Choose the files to hold, and remove the copies that must make room for newer ones."""
        # There are two limits: the job's ``keep_gb``, which also covers ``kept/``, and our share of
        # the free disk. The copies that we already hold can be reused or replaced.
        allowed_bytes = int(self._keep_gb * GB) - sum(
            info.st_size for _, info in self._files.walk(KEPT)
        )
        available_bytes = self._files.measure_spare_bytes() + sum(
            info.st_size for info in held.values()
        )
        chosen = select_newest(written, min(allowed_bytes, available_bytes))
        left_out = written.keys() - chosen
        # Only a copy that equals its file may go. Any other may have bytes that the file has lost.
        for name in left_out:
            if _has_same_size_and_time(held.get(name), written[name]):
                self._files.remove(f"{self._held_folder}/{name}")
        if left_out:
            limits = f"Copies are limited to {MAX_FILES} files, {describe_limit(self._keep_gb)}"
            text = (
                "these files are lost if the restarted script overwrites them: "
                f"{format_file_names(left_out)}. {limits}. Download what you need"
            )
            self._report(text, EventReason.RECORD_INCOMPLETE)
        return chosen

    def _hold_copy(
        self,
        name: str,
        info: os.stat_result,
        earlier_copy: os.stat_result | None,
        tick: TickCallback,
    ) -> None:
        """Copy a file to ``held/``. If it has lost bytes of an earlier copy, keep that first."""
        others_can_read = info.st_mode & (stat.S_IRGRP | stat.S_IROTH)
        if is_below(name, OUTSIDE) and not others_can_read:
            # The whole project could download the copy.
            raise PermissionError(f"{format_file_name(name)} is private")
        if earlier_copy and not self._has_survived(name, earlier_copy, tick, thorough=True):
            self._move_to_kept([name])
        with self._files.creating(f"{self._held_folder}/{name}") as temporary:
            self._files.write(
                temporary,
                self._files.read(name, info, tick),
                info.st_mtime_ns,
                # A recovery waits for the small copies, so those get no fsync.
                durable=info.st_size > QUICK_BYTES,
            )

    def _has_survived(
        self, name: str, copy: os.stat_result, tick: TickCallback, thorough: bool
    ) -> bool:
        """Return whether a file still begins with the bytes of its copy.

        If so, the script has at most appended to it. Unless ``thorough``, compare only the end of
        a large copy.
        """
        tick()
        info = self._files.stat(name)
        if info is None or not stat.S_ISREG(info.st_mode) or info.st_size < copy.st_size:
            return False
        if _has_same_size_and_time(copy, info):
            return True
        start = 0 if thorough else max(0, copy.st_size - TAIL_BYTES)
        with (
            contextlib.suppress(FileNotFoundError),
            self._files.open(name) as new,
            self._files.open(f"{self._held_folder}/{name}") as old,
        ):
            old.seek(start)
            new.seek(start)
            while chunk := old.read(CHUNK):
                if chunk != new.read(len(chunk)):
                    return False
                tick()
            return True
        return False

    def _move_to_kept(self, names: Iterable[str]) -> None:
        """Move these files' copies to ``kept/``, and tell the user unless that is routine."""
        worth_reporting = []
        for name in names:
            target = self._files.choose_kept_name(name, f"before-generation-{self._generation}")
            with contextlib.suppress(FileNotFoundError):  # another agent on this machine was faster
                self._files.move(f"{self._held_folder}/{name}", target)
                if not self._is_routine(name):
                    worth_reporting.append(target)
        if worth_reporting:
            text = (
                "the script replaced or deleted files from before its restart. "
                f"`keepstep download` has the old ones: {format_file_names(worth_reporting)}"
            )
            self._report(text, EventReason.FILES_KEPT)


def _has_same_size_and_time(copy: os.stat_result | None, info: os.stat_result) -> bool:
    return copy is not None and (copy.st_size, copy.st_mtime_ns) == (info.st_size, info.st_mtime_ns)


def _is_foreign(name: str, top: str, info: os.stat_result) -> bool:
    """Return whether a file belongs to another user or job, or is hidden, as credentials are."""
    return (
        info.st_uid != os.geteuid()
        or find_root(Path(name)) is not None
        or "/." in name.removeprefix(top)
    )
