"""Follows the saves of a running script: notes when one is finished, and backs it up if the next
may destroy it.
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
OTHER_NODES_S = 1.5  # until they have listed a file that they opened
STALE_S = 300.0  # of saving without an end, before we warn


def _settles_s(checkpoint: ScriptCheckpoint) -> float:
    return FOLDER_SETTLES_S if checkpoint.is_folder else FILE_SETTLES_S


class CheckpointWatch:
    """Follows the saves of one generation.

    ``sees_all``: this node sees what the other nodes write.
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
        self._sees_all = sees_all
        self.doubtful = (
            choice.checkpoint.fingerprint if choice.checkpoint and choice.is_doubtful else None
        )
        self._seen: dict[str, ScriptCheckpoint] = {}  # the last whole version under each name
        self._seen_at = 0.0
        self._gap: str | None = None
        self._gap_since = 0.0
        self._other_nodes = other_nodes
        self._logs = LogFinder(checkpoints.files, checkpoints.record.logs)
        self._newest: ScriptCheckpoint | None = None
        self._changed_at = 0.0
        self._saving_since: float | None = None

    def note_progress(self) -> None:
        """Stop doubting the checkpoint: the script has made a step, so it was whole."""
        self.doubtful = None
        self.checkpoints.save(replace(self.checkpoints.record, suspect=None))

    def look(self, now: float, writing: OpenInodeLister, tick: TickCallback) -> None:
        """Check the script's newest save. Raises the errors of disk and storage."""
        own = self.checkpoints
        with contextlib.suppress(Changed, FileNotFoundError):  # the script is saving
            found = own.list_all(tick)
            if not found or found[0].fingerprint == self.doubtful:  # it must not replace the backup
                return
            newest = found[0]
            if newest.stored_at != newest.name:
                # The script has probably deleted it on purpose.
                if self._has_gap_lasted("it is missing", now, FOLDER_SETTLES_S):
                    own.retire_backup(newest)
                return
            self.doubtful = None
            is_new = newest != self._seen.get(newest.name)
            open_files = self._list_open(newest, writing) if is_new else set()
            if open_files is None:
                return
            if (
                newest.is_folder
                and (logs := self._logs.update(newest, open_files, now)) != own.record.logs
            ):
                own.save(replace(own.record, logs=logs))
            elif is_new:
                self._follow_save(found, bool(open_files), now, tick)
            elif now - self._seen_at >= _settles_s(newest):
                own.save(replace(own.record, settled=newest.fingerprint))

    def _list_open(self, newest: ScriptCheckpoint, writing: OpenInodeLister) -> set[str] | None:
        """Return its files that a rank is writing; None if a rank has died."""
        inodes = {name: info.st_ino for name, info in self.checkpoints.files.walk(newest.name)}
        busy = writing()
        if busy is None:
            return None
        names = {name for name, inode in inodes.items() if inode in busy}
        if self._other_nodes:
            names |= self._other_nodes.read(set(inodes))
        return {name.removeprefix(newest.name) for name in names} - newest.logs.keys()

    def _follow_save(
        self, found: Sequence[ScriptCheckpoint], is_open: bool, now: float, tick: TickCallback
    ) -> None:
        newest = found[0]
        earlier = self._seen.get(found[0].name)
        if newest != self._newest:
            self._newest = newest
            self._changed_at = now
        if self._saving_since is None:
            self._saving_since = now
        names = {one.name for one in found if one.stored_at == one.name}
        needs_backup = len(names) == 1 or (earlier and newest.list_rewritten(earlier))
        if needs_backup and now - self._saving_since >= STALE_S:
            text = (
                f"KeepStep has no current copy of {self.checkpoints.when}, "
                f"because it has been open or changing for {STALE_S:g} s"
            )
            self.checkpoints.say(
                f"{text}. Keep other files out of it, or save under a new name each time",
                EventReason.RECORD_INCOMPLETE,
            )
        if is_open or not self._looks_finished(newest, found[1:], now, tick):
            return
        if needs_backup:
            self._back_up(newest, tick)
        self._seen = {name: one for name, one in self._seen.items() if name in names} | {
            newest.name: newest
        }
        self._seen_at = now
        self._saving_since = None
        self._gap = None

    def _looks_finished(
        self,
        newest: ScriptCheckpoint,
        older: Sequence[ScriptCheckpoint],
        now: float,
        tick: TickCallback,
    ) -> bool:
        problem, unverified = self.checkpoints.inspect(newest, tick)
        if problem or (unverified and self._other_nodes and now - self._changed_at < OTHER_NODES_S):
            return False
        gap = find_gap(newest, older, unverified)
        return gap is None or self._has_gap_lasted(gap, now, _settles_s(newest))

    def _has_gap_lasted(self, gap: str, now: float, limit_s: float) -> bool:
        """If it has, no save is under way: the script simply saves less than before."""
        if gap != self._gap:  # a slow save has moved on
            self._gap = gap
            self._gap_since = now
        return now - self._gap_since >= limit_s

    def _back_up(self, newest: ScriptCheckpoint, tick: TickCallback) -> None:
        own = self.checkpoints
        if own.record.backup and own.record.backup.fingerprint == newest.fingerprint:
            return
        obstacle = self._find_obstacle(newest)
        if obstacle:
            text = (
                f"KeepStep keeps no copy of {own.when}, because {obstacle}. "
                "Make sure that a save never replaces your only checkpoint"
            )
            own.say(text, EventReason.RECORD_INCOMPLETE)
            return
        own.back_up(own.files, newest, tick)

    def _find_obstacle(self, newest: ScriptCheckpoint) -> str | None:
        if newest.is_folder and not self._sees_all:
            return "no node sees the whole folder without a shared disk"
        needed = sum(size for size, _ in newest.all_files.values())
        if needed > min(self._keep_gb * GB, self.checkpoints.files.measure_spare_bytes()):
            return f"copies are limited to {describe_limit(self._keep_gb)}"
        return None


@dataclass(frozen=True)
class _FileSample:
    facts: tuple[int, int]  # size and time
    tail: bytes | None  # None: its format is not that of a log
    counts_at: float


class LogFinder:
    """Finds the logs in a checkpoint's folder. They do not show whether a save is finished.

    A log has text or TensorBoard's events, stays open or gains lines, and loses no bytes."""

    def __init__(self, files: ScriptFiles, logs: Iterable[str]) -> None:
        self._files = files
        self._logs = set(logs)
        self._samples: dict[str, _FileSample] = {}

    def update(
        self, folder: ScriptCheckpoint, open_files: Collection[str], now: float
    ) -> tuple[str, ...]:
        """Return all logs so far, by what follows the folder's name. Raises OSError."""
        for file, facts in folder.all_files.items():
            old = self._samples.get(file) or _FileSample((0, 0), b"", now + LOG_S)
            new = old
            has_grown = False
            if facts != old.facts:
                tail = self._read_tail(folder.name + file, facts[0])
                is_appended = (
                    tail is not None
                    and self._read_tail(folder.name + file, old.facts[0]) == old.tail
                )
                has_grown = is_appended and facts[0] > old.facts[0] and b"\n" in (old.tail or b"")
                new = self._samples[file] = _FileSample(
                    facts, tail, old.counts_at if is_appended else now + REWRITTEN_LOG_S
                )
                if not is_appended:
                    self._logs.discard(file)
            if new.tail is not None and now >= new.counts_at and (has_grown or file in open_files):
                self._logs.add(file)
        return tuple(sorted(self._logs))

    def _read_tail(self, name: str, end: int) -> bytes | None:
        with self._files.open(name) as file:
            if is_complete_file(file, name) is not None:
                return None
            start = file.seek(max(0, end - TAIL_BYTES))
            tail = file.read(end - start)
        return tail if ".tfevents." in name or not _BINARY.search(tail) else None
