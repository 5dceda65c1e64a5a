"""Finds the checkpoint for ``restart.resume``, and keeps a backup of one that the script writes in place.

A checkpoint is *settled* once we have seen that the script finished it. Until then, it is compared with the one before it. It is also
*doubtful*, unless its format proves it whole: if the script then fails before it makes progress, the next start uses the one before.
A torn checkpoint is moved aside, never deleted.
"""

from __future__ import annotations

import contextlib
import glob
import stat
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

from pydantic import TypeAdapter

from keepstep.client.file_paths import is_plain_path
from keepstep.reasons import EventReason
from keepstep.snapshot.tree import StateError
from workers.checkpoint.storage import read_small
from workers.contract.group_spec import SAVED_PREFIX
from workers.files.checkpoint_rules import OwnCheckpoint, find_gap, sort_newest_first
from workers.files.formats import is_whole
from workers.files.mirror import Writing
from workers.files.overwrites import MAX_SEARCHED, Say
from workers.files.script_files import BACKUP, GB, KEPT, OUTSIDE, SCRIPT_TOPS, ScriptFiles, describe_limit, show_name
from workers.files.tree import Changed, Tick, is_below

DELETED = f"{KEPT}/deleted"
RECORD = "record.json"
RECORD_BYTES = 32 << 20
FILE_SETTLES_S = 1.0  # a script that fails in a save closes the file before it ends
FOLDER_SETTLES_S = 60.0  # a script may pause between the files of a folder


@dataclass(frozen=True)
class _Record:
    when: str
    backup: OwnCheckpoint | None = None
    settled: str | None = None  # a fingerprint
    has_started: bool = False  # a retry needs its parent no more
    foreign: tuple[str, ...] = ()  # fingerprints of the torn ones outside that were there before the job


_RECORD = TypeAdapter(_Record)


@dataclass
class Choice:
    checkpoint: OwnCheckpoint | None = None
    is_doubtful: bool = False
    torn: list[tuple[OwnCheckpoint, str]] = field(default_factory=list)  # the newer ones, each with the reason


class OwnCheckpoints:
    """The matches of the pattern ``when`` in one job. All methods block, and raise OSError."""

    def __init__(self, files: ScriptFiles, when: str, say: Say) -> None:
        self.files, self.when, self.say = files, when, say
        self._base = files.home / ("saved" if when.startswith(SAVED_PREFIX) else "work")
        self.record = _Record(when)
        with contextlib.suppress(FileNotFoundError, ValueError, StateError):
            stored = _RECORD.validate_json(read_small(files.root.child(BACKUP), RECORD, RECORD_BYTES))
            if stored.when == when:  # a retry may have changed it
                self.record = stored

    def save(self, record: _Record) -> None:
        if record != self.record:
            self.files.root.child(BACKUP).write(RECORD, [_RECORD.dump_json(record)])
            self.record = record

    def format_path(self, checkpoint: OwnCheckpoint) -> str:
        """Return the value of ``{newest}``."""
        if self.files.resolve(self._base / checkpoint.path) != checkpoint.name:  # a link that leads to a torn one by now
            return str(self.files.home / show_name(checkpoint.name))
        return str(self._base / checkpoint.path) if self.when.startswith(SAVED_PREFIX) else checkpoint.path

    def list_all(self, tick: Tick) -> list[OwnCheckpoint]:
        """Return the matches and the backup, the newest first."""
        matches = {one.name: one for one in self._list_matches(tick)}
        found = list(matches.values())
        backup = self.record.backup
        if backup and self._has_backup(backup) and not (backup.name in matches and matches[backup.name].files == backup.files):
            found.append(backup)
        return sort_newest_first(found)

    def _list_matches(self, tick: Tick) -> Iterator[OwnCheckpoint]:
        pattern = Path(self.when.removeprefix(SAVED_PREFIX))
        start_ns = self.files.read_start_ns()
        for match in (self._base / pattern.anchor).glob(str(pattern).lstrip("/")):
            tick()
            path = str(match if pattern.anchor else match.relative_to(self._base))
            name = self.files.resolve(match)
            is_hidden = f"/{path}".count("/.") > f"/{pattern}".count("/.")
            if name is None or name in SCRIPT_TOPS or is_hidden or (top := self.files.stat(name)) is None:
                continue
            found = {file: info for file, info in islice(self.files.walk(name), MAX_SEARCHED) if stat.S_ISREG(info.st_mode)}
            files = {file.removeprefix(name): (info.st_size, info.st_mtime_ns) for file, info in found.items()}
            times = [info.st_mtime_ns for info in found.values() or [top] if info.st_ctime_ns > start_ns or is_below(name, OUTSIDE)]
            yield OwnCheckpoint(path, name, name, files, max(times, default=0))

    def _has_backup(self, backup: OwnCheckpoint) -> bool:
        """The job can write the record, and a lost node may have stored only a part of the files."""
        if not (is_plain_path(backup.stored_at) and is_plain_path(backup.name) and is_below(backup.stored_at, BACKUP)):
            return False
        sizes = {file.removeprefix(backup.stored_at): info.st_size for file, info in self.files.walk(backup.stored_at)}
        return sizes == {file: size for file, (size, _) in backup.files.items()}

    def inspect(self, checkpoint: OwnCheckpoint, tick: Tick) -> tuple[str | None, list[str]]:
        """Return why it is certainly torn, and the files whose format cannot tell."""
        unverified = []
        for file in checkpoint.files:
            tick()
            with self.files.open(checkpoint.stored_at + file) as opened:
                whole = is_whole(opened, checkpoint.name + file)
            if whole is None:
                unverified.append(file)
            elif not whole:
                return f"{file.lstrip('/') or 'it'} is cut short", []
        return None if checkpoint.bytes else "it is empty", unverified

    def choose(self, rejected: str | None, tick: Tick) -> Choice:
        """Find the newest whole checkpoint, and change nothing. ``rejected``: the fingerprint of one on which the script has failed."""
        choice = Choice()
        found = self.list_all(tick)
        failed = next((one for one in found[:1] if one.fingerprint == rejected), None)
        for one in found:
            problem, unverified = self.inspect(one, tick)
            is_settled = one.fingerprint == self.record.settled or not one.written_ns
            if failed and one.name == failed.name and one.files.items() <= failed.files.items():  # or a backup from the same save
                problem = "the script failed on it"
            elif problem is None and not is_settled and one is found[0]:
                problem = find_gap(one, found[1:], unverified)
            if problem is None:
                was_last_written = all(torn.name == one.name for torn, _ in choice.torn)
                is_proven = is_settled or not (one.is_folder or unverified)
                return Choice(one, was_last_written and not is_proven and not failed, choice.torn)
            choice.torn.append((one, problem))
        if found and found[0].is_folder and found[0].bytes and not (failed or glob.has_magic(self.when)):
            return Choice(found[0], is_doubtful=True)  # it may hold several checkpoints, among which the script chooses
        return choice

    def prepare(self, generation: int, rejected: str | None, tick: Tick) -> Choice:
        """Make the newest whole checkpoint the newest match, because a script may look for it by itself."""
        choice = self.choose(rejected, tick)
        chosen = choice.checkpoint
        if generation == 0:  # this job has written nothing outside, so it must move nothing there
            self.save(replace(self.record, foreign=tuple(torn.fingerprint for torn, _ in choice.torn if is_below(torn.name, OUTSIDE))))
            if chosen and is_below(chosen.name, OUTSIDE):
                choice.is_doubtful = False
        for torn, problem in choice.torn:
            if torn.stored_at == torn.name:
                may_move = torn.written_ns and torn.fingerprint not in self.record.foreign
                where = f". KeepStep moved it to {show_name(self._set_aside(torn.name, 'torn'))}" if may_move else ""
                self.say(f"the script's checkpoint {torn.path} is not used, because {problem}{where}", EventReason.STATE_UNUSABLE)
        if chosen and chosen.stored_at != chosen.name:
            self._install(self.files, chosen, chosen.name, tick)
            self.say(f"KeepStep put back its last whole copy of {chosen.path}", EventReason.RESTORING)
        if self.record.backup and self.record.backup.fingerprint in {torn.fingerprint for torn, _ in choice.torn}:
            self.replace_backup(None)
        settled = chosen.fingerprint if chosen and not choice.is_doubtful else self.record.settled
        self.save(replace(self.record, settled=settled, has_started=True))
        return choice

    def inherit(self, parent: OwnCheckpoints, tick: Tick) -> OwnCheckpoint | None:
        """Copy the newest whole checkpoint of the job that this one retries, and return it. That job's files stay as they are."""
        choice = parent.choose(None, tick)
        chosen = choice.checkpoint
        if chosen is None or not chosen.written_ns or (name := self.files.resolve(self._base / chosen.path)) is None:
            return None
        if is_below(name, OUTSIDE) and chosen.stored_at == name:  # both jobs use this very file
            return None
        for torn, problem in choice.torn:
            self.say(f"the earlier job's checkpoint {torn.path} is not used, because {problem}", EventReason.STATE_UNUSABLE)
        self._install(parent.files, chosen, name, tick)
        self.save(replace(self.record, settled=None if choice.is_doubtful else replace(chosen, name=name).fingerprint))
        return chosen

    def _install(self, source: ScriptFiles, checkpoint: OwnCheckpoint, name: str, tick: Tick) -> None:
        with self.files.creating(name) as temporary:
            self.copy(source, checkpoint, temporary, tick)
            if self.files.stat(name):
                where = show_name(self._set_aside(name, "replaced"))
                self.say(f"KeepStep moved {checkpoint.path} to {where}, to make room for a newer or whole one", EventReason.FILES_KEPT)

    def copy(self, source: ScriptFiles, checkpoint: OwnCheckpoint, target: str, tick: Tick) -> None:
        """Raises Changed too."""
        for file, (size, written_ns) in checkpoint.files.items():
            info = source.stat(checkpoint.stored_at + file)
            if info is None or (checkpoint.stored_at == checkpoint.name and (info.st_size, info.st_mtime_ns) != (size, written_ns)):
                raise Changed(f"{checkpoint.path} changed while it was copied")
            self.files.write(target + file, source.read(checkpoint.stored_at + file, info, tick), written_ns)

    def _set_aside(self, name: str, label: str) -> str:
        if is_below(name, OUTSIDE):  # it may be on another disk
            above, _, base = name.rpartition("/")
            target = f"{above}/.{label}-{uuid.uuid4().hex[:8]}/{base}"
        else:
            target = self.files.choose_kept_name(name, label)
        self.files.move(name, target)
        return target

    def retire_backup(self, backup: OwnCheckpoint) -> None:
        """Stop resuming from the backup, but leave it to the user: it may be the last good state. It replaces the last such one."""
        self.files.remove(DELETED)
        self.files.move(backup.stored_at, f"{DELETED}/{backup.name}")
        self.replace_backup(None)
        text = f"the script deleted its checkpoint {backup.path}, so a restart will not use it. `keepstep download` has a copy in {DELETED}"
        self.say(text, EventReason.FILES_KEPT)

    def replace_backup(self, backup: OwnCheckpoint | None) -> None:
        self.save(replace(self.record, backup=backup))
        for folder in self.files.root.child(BACKUP).folders():
            if not (backup and is_below(backup.stored_at, f"{BACKUP}/{folder}")):
                self.files.remove(f"{BACKUP}/{folder}")


def _settles_s(checkpoint: OwnCheckpoint) -> float:
    return FOLDER_SETTLES_S if checkpoint.is_folder else FILE_SETTLES_S


class CheckpointWatch:
    """Follows the saves of one generation. ``sees_all``: this node sees what the other nodes write."""

    def __init__(self, checkpoints: OwnCheckpoints, choice: Choice, keep_gb: float, sees_all: bool = True) -> None:
        self.checkpoints, self._keep_gb, self._sees_all = checkpoints, keep_gb, sees_all
        self.doubtful = choice.checkpoint.fingerprint if choice.checkpoint and choice.is_doubtful else None
        self._seen: dict[str, OwnCheckpoint] = {}  # the last whole version under each name
        self._seen_at = 0.0
        self._gap: str | None = None
        self._gap_since = 0.0

    def look(self, now: float, writing: Writing, tick: Tick) -> None:
        """Note whether the newest checkpoint is finished, and back it up if the next save may destroy it. Raises OSError."""
        own = self.checkpoints
        with contextlib.suppress(Changed, FileNotFoundError):  # the script is saving
            found = own.list_all(tick)
            if not found:
                return
            newest = found[0]
            if newest.stored_at != newest.name:
                if self._has_gap_lasted("it is missing", now, FOLDER_SETTLES_S):  # the script has probably deleted it on purpose
                    own.retire_backup(newest)
                return
            if newest.fingerprint != self.doubtful:
                self.doubtful = None
            earlier = self._seen.get(newest.name)
            if newest != earlier:
                if not self._looks_finished(newest, found[1:], now, writing, tick):
                    return
                names = {one.name for one in found if one.stored_at == one.name}
                if len(names) == 1 or (earlier and newest.list_rewritten(earlier)):
                    self._back_up(newest, tick)
                self._seen = {name: one for name, one in self._seen.items() if name in names} | {newest.name: newest}
                self._seen_at = now
            if self.doubtful is None and now - self._seen_at >= _settles_s(newest):
                own.save(replace(own.record, settled=newest.fingerprint))

    def _looks_finished(self, newest: OwnCheckpoint, older: Sequence[OwnCheckpoint], now: float, writing: Writing, tick: Tick) -> bool:
        inodes = {info.st_ino for _, info in self.checkpoints.files.walk(newest.name)}
        busy = writing()
        if busy is None or inodes.intersection(busy):
            return False
        problem, unverified = self.checkpoints.inspect(newest, tick)
        gap = find_gap(newest, older, unverified)
        if problem or (gap and not self._has_gap_lasted(gap, now, _settles_s(newest))):
            return False
        self._gap = None
        return True

    def _has_gap_lasted(self, gap: str, now: float, limit_s: float) -> bool:
        """If it has, no save is under way: the script simply saves less than before."""
        if gap != self._gap:  # a slow save has moved on
            self._gap, self._gap_since = gap, now
        return now - self._gap_since >= limit_s

    def _back_up(self, newest: OwnCheckpoint, tick: Tick) -> None:
        own = self.checkpoints
        if own.record.backup and own.record.backup.fingerprint == newest.fingerprint:
            return
        if obstacle := self._find_obstacle(newest):
            text = f"KeepStep keeps no copy of {own.when}, because {obstacle}. Make sure that a save never replaces your only checkpoint"
            own.say(text, EventReason.RECORD_INCOMPLETE)
            return
        folder = f"{BACKUP}/{uuid.uuid4().hex}"
        with own.files.creating(folder) as temporary:
            own.copy(own.files, newest, f"{temporary}/copy", tick)
            tick()
        own.replace_backup(replace(newest, stored_at=f"{folder}/copy"))

    def _find_obstacle(self, newest: OwnCheckpoint) -> str | None:
        if newest.is_folder and not self._sees_all:
            return "no node sees the whole folder without a shared disk"
        if newest.bytes > min(self._keep_gb * GB, self.checkpoints.files.measure_spare_bytes()):
            return f"copies are limited to {describe_limit(self._keep_gb)}"
        return None
