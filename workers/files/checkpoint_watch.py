"""Follows the saves of a running script.

It notes when a save is finished, and backs it up if the next one may destroy it.

A checkpoint is *torn* if its save did not finish, and *doubtful* while it may be torn. A *gap* is a
sign that it is half-written, such as a missing file. It is *settled* once it has stayed whole and
unchanged for a while. ``checkpoints.record`` stores what we know for the next restart.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from keepstep.common.file_formats import is_complete_file
from keepstep.reasons import EventReason
from workers.files.checkpoint_rules import ScriptCheckpoint, find_gap
from workers.files.mirror import OpenInodeLister
from workers.files.open_files import OpenFileLists
from workers.files.script_checkpoints import ResumeChoice, ScriptCheckpoints
from workers.files.script_files import GB, ScriptFiles, describe_limit
from workers.files.tree import Changed, TickCallback

TAIL_BYTES = 1024
LOG_S = 3.0  # text that is still being written after this time is a log
REWRITTEN_LOG_S = 60.0  # the same for a file that has lost bytes, as in a save
_BINARY = re.compile(rb"[\x00-\x06]")

FILE_SETTLES_S = 1.0  # a script that fails in a save closes the file before it ends
FOLDER_SETTLES_S = 60.0  # a script may pause between the files of a folder
OTHER_NODES_S = 1.5  # other nodes need this long to list a file that they have opened
STALE_S = 300.0  # we warn if a save has not ended after this time


def _settle_time_s(checkpoint: ScriptCheckpoint) -> float:
    """Return how long a checkpoint must stay unchanged before we trust that its save is over."""
    return FOLDER_SETTLES_S if checkpoint.is_folder else FILE_SETTLES_S


class CheckpointWatch:
    """Follows the saves that a script makes in one generation, and backs them up if necessary.

    ``sees_all``: this node sees what the other nodes write.
    ``doubtful_fingerprint``: the fingerprint of the checkpoint that the script resumed from, while
    that may still turn out to be torn.
    """

    def __init__(
        self,
        checkpoints: ScriptCheckpoints,
        choice: ResumeChoice,
        keep_gb: float,
        sees_all: bool = True,
        other_nodes: OpenFileLists | None = None,
    ) -> None:
        self.checkpoints = checkpoints
        self._keep_gb = keep_gb
        self._sees_all_files = sees_all
        self.doubtful_fingerprint: str | None = None
        if choice.checkpoint and choice.is_doubtful:
            self.doubtful_fingerprint = choice.checkpoint.fingerprint
        self._last_whole: dict[str, ScriptCheckpoint] = {}  # the last whole version under each name
        self._last_whole_at = 0.0
        self._gap: str | None = None  # why the newest checkpoint looks half-written
        self._gap_since = 0.0
        self._other_nodes = other_nodes
        self._log_finder = LogFinder(checkpoints.files, checkpoints.record.logs)
        self._save_in_progress: ScriptCheckpoint | None = None
        self._changed_at = 0.0
        self._saving_since: float | None = None

    def note_progress(self) -> None:
        """Stop doubting the checkpoint: the script has made a step, so it was whole."""
        self.doubtful_fingerprint = None
        self.checkpoints.save(replace(self.checkpoints.record, suspect=None))

    def check_newest_save(self, now: float, writing: OpenInodeLister, tick: TickCallback) -> None:
        """Check the script's newest save once. Raises the errors of disk and storage.

        If we have not seen this save finished yet, follow it. Otherwise mark it as settled once
        enough time has passed. ``writing`` returns the inodes that the ranks have open for writing.
        """
        checkpoints = self.checkpoints
        with contextlib.suppress(Changed, FileNotFoundError):  # the script is saving
            newest_first = checkpoints.list_all(tick)
            if not newest_first:
                return
            newest = newest_first[0]
            # The script has not saved since it resumed from a checkpoint that may be torn. That
            # checkpoint must not replace our backup.
            if newest.fingerprint == self.doubtful_fingerprint:
                return
            # The list includes our backup, whose files are not stored under the checkpoint's own
            # name.
            is_only_backup_left = newest.stored_at != newest.name
            if is_only_backup_left:
                # If the checkpoint stays missing, the script has probably deleted it on purpose,
                # and a restart must not resume from our backup.
                if self._has_gap_lasted("it is missing", now, FOLDER_SETTLES_S):
                    checkpoints.retire_backup(newest)
                return
            self.doubtful_fingerprint = None
            is_new = newest != self._last_whole.get(newest.name)
            open_files = self._list_open_files(newest, writing) if is_new else set()
            if open_files is None:  # a rank has died, so a closed file may be half-written
                return
            # Logs in the folder keep changing, and would look like a save that never ends.
            if newest.is_folder:
                logs = self._log_finder.update(newest, open_files, now)
                if logs != checkpoints.record.logs:
                    # The next call sees the checkpoint without these logs.
                    checkpoints.save(replace(checkpoints.record, logs=logs))
                    return
            if is_new:
                self._follow_save(newest_first, bool(open_files), now, tick)
            elif now - self._last_whole_at >= _settle_time_s(newest):
                checkpoints.save(replace(checkpoints.record, settled=newest.fingerprint))

    def _list_open_files(
        self, newest: ScriptCheckpoint, list_open_inodes: OpenInodeLister
    ) -> set[str] | None:
        """Return the checkpoint's files that a rank is writing; None if a rank has died.

        Logs do not count. The names are keys of ``newest.files``.
        """
        inodes = {name: info.st_ino for name, info in self.checkpoints.files.walk(newest.name)}
        open_inodes = list_open_inodes()
        if open_inodes is None:
            return None
        open_names = {name for name, inode in inodes.items() if inode in open_inodes}
        if self._other_nodes:
            open_names |= self._other_nodes.read(set(inodes))
        return {name.removeprefix(newest.name) for name in open_names} - newest.logs.keys()

    def _follow_save(
        self,
        newest_first: Sequence[ScriptCheckpoint],
        is_open: bool,
        now: float,
        tick: TickCallback,
    ) -> None:
        """Watch a save that we have not seen finished yet. Once it is, back it up if necessary.

        ``is_open``: a rank is writing one of its files.
        """
        newest, *older = newest_first
        earlier = self._last_whole.get(newest.name)
        # Note when the save last changed, and when we first saw it unfinished.
        if newest != self._save_in_progress:
            self._save_in_progress = newest
            self._changed_at = now
        if self._saving_since is None:
            self._saving_since = now
        # The script's own checkpoints, without our backup.
        existing_names = {
            checkpoint.name
            for checkpoint in newest_first
            if checkpoint.stored_at == checkpoint.name
        }
        # The next save may destroy the only current checkpoint if the script keeps just one, or if
        # it overwrites its files in place.
        is_saved_in_place = earlier and newest.list_rewritten(earlier)
        needs_backup = len(existing_names) == 1 or is_saved_in_place
        # We back up only finished saves, so warn if this one does not seem to end.
        if needs_backup and now - self._saving_since >= STALE_S:
            text = (
                f"KeepStep has no current copy of {self.checkpoints.when}, "
                f"because it has been open or changing for {STALE_S:g} s"
            )
            self.checkpoints.report_event(
                f"{text}. Keep other files out of it, or save under a new name each time",
                EventReason.RECORD_INCOMPLETE,
            )
        if is_open or not self._looks_finished(newest, older, now, tick):
            return
        if needs_backup:
            self._back_up(newest, tick)
        # The save is finished. Remember it, and forget the checkpoints that the script has deleted.
        self._last_whole = {
            name: checkpoint
            for name, checkpoint in self._last_whole.items()
            if name in existing_names
        }
        self._last_whole[newest.name] = newest
        self._last_whole_at = now
        self._saving_since = None
        self._gap = None

    def _looks_finished(
        self,
        newest: ScriptCheckpoint,
        older: Sequence[ScriptCheckpoint],
        now: float,
        tick: TickCallback,
    ) -> bool:
        """Return whether a save that no rank has open looks complete."""
        # A ``problem`` proves that it is torn. For ``unverified`` files, the format cannot tell.
        problem, unverified = self.checkpoints.inspect(newest, tick)
        # Another node may be writing a file that it has not listed as open yet.
        may_be_open_elsewhere = self._other_nodes and now - self._changed_at < OTHER_NODES_S
        if problem or (unverified and may_be_open_elsewhere):
            return False
        # Compare it with the previous checkpoint. If the same gap lasts, no save is under way, and
        # the script simply saves less than before.
        gap = find_gap(newest, older, unverified)
        return gap is None or self._has_gap_lasted(gap, now, _settle_time_s(newest))

    def _has_gap_lasted(self, gap: str, now: float, limit_s: float) -> bool:
        """Return whether the checkpoint has looked incomplete in this same way for ``limit_s``.

        Then no save is under way, and the script simply saves less than before.
        """
        if gap != self._gap:  # a slow save has moved on
            self._gap = gap
            self._gap_since = now
        return now - self._gap_since >= limit_s

    def _back_up(self, newest: ScriptCheckpoint, tick: TickCallback) -> None:
        checkpoints = self.checkpoints
        if (
            checkpoints.record.backup
            and checkpoints.record.backup.fingerprint == newest.fingerprint
        ):
            return
        obstacle = self._explain_no_backup(newest)
        if obstacle:
            text = (
                f"KeepStep keeps no copy of {checkpoints.when}, because {obstacle}. "
                "Make sure that a save never replaces your only checkpoint"
            )
            checkpoints.report_event(text, EventReason.RECORD_INCOMPLETE)
            return
        checkpoints.back_up(checkpoints.files, newest, tick)

    def _explain_no_backup(self, newest: ScriptCheckpoint) -> str | None:
        """Return why we cannot back this checkpoint up; None if we can."""
        if newest.is_folder and not self._sees_all_files:
            return "no node sees the whole folder without a shared disk"
        needed_bytes = sum(size for size, _ in newest.all_files.values())
        if needed_bytes > min(self._keep_gb * GB, self.checkpoints.files.measure_spare_bytes()):
            return f"copies are limited to {describe_limit(self._keep_gb)}"
        return None


@dataclass(frozen=True)
class _FileSample:
    """What we last saw of a file that may be a log."""

    size: int
    mtime_ns: int
    tail: bytes | None  # its last bytes; None if its format is not that of a log
    may_be_log_at: float  # until then, writes to it may belong to a save


class LogFinder:
    """Finds the logs in a checkpoint's folder. They do not show whether a save is finished.

    A log has text or TensorBoard's events, stays open or gains lines, and loses no bytes.
    """

    def __init__(self, files: ScriptFiles, logs: Iterable[str]) -> None:
        self._files = files
        self._log_names = set(logs)
        self._samples: dict[str, _FileSample] = {}

    def update(
        self, folder: ScriptCheckpoint, open_files: Collection[str], now: float
    ) -> tuple[str, ...]:
        """Look at the folder's files again, and return all logs so far. Raises OSError.

        A file becomes a log if it is still open or gaining lines a while after we first saw it. If
        it is rewritten instead of appended to, it is no log, and must wait longer to become one.
        The names are keys of ``folder.all_files``.
        """
        for file, (size, mtime_ns) in folder.all_files.items():
            # A sample has a file's size, time and last bytes at our previous look. A new file
            # counts as empty until now. ``tail`` is None if the file's content cannot be a log.
            old = self._samples.get(file) or _FileSample(0, 0, b"", now + LOG_S)
            new = old
            has_gained_lines = False
            if (size, mtime_ns) != (old.size, old.mtime_ns):
                name = folder.name + file
                tail = self._read_tail(name, size)
                # The script has only appended if the bytes at the old end are still the same.
                is_appended = tail is not None and self._read_tail(name, old.size) == old.tail
                had_lines = b"\n" in (old.tail or b"")
                has_gained_lines = is_appended and size > old.size and had_lines
                may_be_log_at = old.may_be_log_at if is_appended else now + REWRITTEN_LOG_S
                new = _FileSample(size, mtime_ns, tail, may_be_log_at)
                self._samples[file] = new
                if not is_appended:
                    self._log_names.discard(file)
            is_in_use = has_gained_lines or file in open_files
            if new.tail is not None and now >= new.may_be_log_at and is_in_use:
                self._log_names.add(file)
        return tuple(sorted(self._log_names))

    def _read_tail(self, name: str, end: int) -> bytes | None:
        """Return the last bytes before the offset ``end``; None if the file cannot be a log."""
        with self._files.open(name) as file:
            if is_complete_file(file, name) is not None:  # it has a checkpoint's format
                return None
            start = file.seek(max(0, end - TAIL_BYTES))
            tail = file.read(end - start)
        return tail if ".tfevents." in name or not _BINARY.search(tail) else None
