"""Finds the checkpoint for ``restart.resume``, and keeps a backup of one that the script writes in
place.

A checkpoint is *settled* once we have seen that the script finished it. Until then, it is compared
with the one before it. It is also *doubtful* if there is one before it, and its format does not
prove it whole. If the script keeps failing on it, it becomes the *suspect*: it is moved aside for
one start from the one before, and comes back unless that start makes progress. No checkpoint is
ever deleted.
"""

from __future__ import annotations

import contextlib
import glob
import os
import stat
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path

from pydantic import TypeAdapter

from keepstep.common.file_formats import is_complete_file
from keepstep.common.validation.file_paths import is_plain_path
from keepstep.reasons import EventReason
from keepstep.state.tree import StateError
from workers.contract.group_spec import SAVED_PREFIX
from workers.files.checkpoint_rules import ScriptCheckpoint, find_gap, sort_newest_first
from workers.files.overwrites import MAX_SEARCHED, EventCallback
from workers.files.script_files import (
    BACKUP,
    KEPT,
    OUTSIDE,
    SCRIPT_TOPS,
    ScriptFiles,
    format_file_name,
)
from workers.files.tree import Changed, TickCallback, is_below
from workers.storage.folders import read_small_file
from workers.system.processes import inodes_being_written

DELETED = f"{KEPT}/deleted"
RECORD = "record.json"
RECORD_BYTES = 32 << 20
_OWN_FOLDER = "Give each job its own folder, or jobs resume from each other's checkpoints"
QUIET_S = 30.0  # without a change, before we move one that another job may be writing


@dataclass(frozen=True)
class _ResumeRecord:
    when: str
    backup: ScriptCheckpoint | None = None
    settled: str | None = None  # a fingerprint
    has_started: bool = False  # a retry needs its parent no more
    # Fingerprints of the torn ones outside that were there before the job.
    foreign: tuple[str, ...] = ()
    suspect: ScriptCheckpoint | None = None
    logs: tuple[str, ...] = ()


_RECORD = TypeAdapter(_ResumeRecord)


@dataclass
class ResumeChoice:
    """The checkpoint from which a script resumes, if any."""

    checkpoint: ScriptCheckpoint | None = None
    fallback: ScriptCheckpoint | None = None  # the one before, if ``checkpoint`` is doubtful
    # The newer ones, each with the reason.
    torn: list[tuple[ScriptCheckpoint, str]] = field(default_factory=list)

    @property
    def is_doubtful(self) -> bool:
        return self.fallback is not None


class ScriptCheckpoints:
    """The matches of the pattern ``when`` in one job. All methods block, and raise OSError."""

    def __init__(self, files: ScriptFiles, when: str, say: EventCallback) -> None:
        self.files = files
        self.when = when
        self.say = say
        self._base = files.home / ("saved" if when.startswith(SAVED_PREFIX) else "work")
        self.record = _ResumeRecord(when)
        with contextlib.suppress(FileNotFoundError, ValueError, StateError):
            stored = _RECORD.validate_json(
                read_small_file(files.root.child(BACKUP), RECORD, RECORD_BYTES)
            )
            if stored.when == when:  # a retry may have changed it
                self.record = stored

    def save(self, record: _ResumeRecord) -> None:
        if record != self.record:
            self.files.root.child(BACKUP).write(RECORD, [_RECORD.dump_json(record)])
            self.record = record

    def format_path(self, checkpoint: ScriptCheckpoint) -> str:
        """Return the value of ``{newest}``."""
        # A link that leads to a torn one by now.
        if self.files.resolve(self._base / checkpoint.path) != checkpoint.name:
            return str(self.files.home / format_file_name(checkpoint.name))
        return (
            str(self._base / checkpoint.path)
            if self.when.startswith(SAVED_PREFIX)
            else checkpoint.path
        )

    def list_all(self, tick: TickCallback) -> list[ScriptCheckpoint]:
        """Return the matches and the backup, the newest first."""
        matches = {one.name: one for one in self._list_matches(tick)}
        found = list(matches.values())
        backup = self.record.backup.split_logs(self.record.logs) if self.record.backup else None
        if (
            backup
            and self._has_backup(backup)
            and not (backup.name in matches and matches[backup.name].files == backup.files)
        ):
            found.append(backup)
        return sort_newest_first(found)

    def _list_matches(self, tick: TickCallback) -> Iterator[ScriptCheckpoint]:
        pattern = Path(self.when.removeprefix(SAVED_PREFIX))
        is_written = self.files.make_written_test()
        for match in (self._base / pattern.anchor).glob(str(pattern).lstrip("/")):
            tick()
            path = str(match if pattern.anchor else match.relative_to(self._base))
            name = self.files.resolve(match)
            is_hidden = f"/{path}".count("/.") > f"/{pattern}".count("/.")
            if (
                name is None
                or name in SCRIPT_TOPS
                or is_hidden
                or (top := self.files.stat(name)) is None
            ):
                continue
            found = {
                file: info
                for file, info in islice(self.files.walk(name), MAX_SEARCHED)
                if stat.S_ISREG(info.st_mode)
            }
            files = {
                file.removeprefix(name): (info.st_size, info.st_mtime_ns)
                for file, info in found.items()
            }
            times = [
                info.st_mtime_ns
                for info in found.values() or [top]
                if is_written(info) or is_below(name, OUTSIDE)
            ]
            yield ScriptCheckpoint(path, name, name, files, max(times, default=0)).split_logs(
                self.record.logs
            )

    def _has_backup(self, backup: ScriptCheckpoint) -> bool:
        """The job can write the record, and a lost node may have stored only a part of
        the files.
        """
        if not (
            is_plain_path(backup.stored_at)
            and is_plain_path(backup.name)
            and is_below(backup.stored_at, BACKUP)
        ):
            return False
        sizes = {
            file.removeprefix(backup.stored_at): info.st_size
            for file, info in self.files.walk(backup.stored_at)
        }
        return sizes == {file: size for file, (size, _) in backup.all_files.items()}

    def inspect(
        self, checkpoint: ScriptCheckpoint, tick: TickCallback
    ) -> tuple[str | None, list[str]]:
        """Return why it is certainly torn, and the files whose format cannot tell."""
        unverified = []
        for file in checkpoint.files:
            tick()
            with self.files.open(checkpoint.stored_at + file) as opened:
                whole = is_complete_file(opened, checkpoint.name + file)
            if whole is None:
                unverified.append(file)
            elif not whole:
                return f"{file.lstrip('/') or 'it'} is cut short", []
        return None if checkpoint.bytes else "it is empty", unverified

    def choose(self, rejected: str | None, tick: TickCallback) -> ResumeChoice:
        """Find the newest whole checkpoint, and change nothing.

        ``rejected``: the fingerprint of one on which the script has failed.
        """
        found = self.list_all(tick)
        torn: list[tuple[ScriptCheckpoint, str]] = []
        newest, unverified = self._find_intact(found, torn, tick)
        if newest is None:
            may_hold_several = (
                found and found[0].is_folder and found[0].bytes and not glob.has_magic(self.when)
            )
            return ResumeChoice(found[0]) if may_hold_several else ResumeChoice(torn=torn)
        was_last_written = all(one.name == newest.name for one, _ in torn)
        is_settled = newest.fingerprint == self.record.settled or not newest.written_ns
        if is_settled or not was_last_written or not (newest.is_folder or unverified):
            return ResumeChoice(newest, torn=torn)
        older = found[len(torn) + 1 :]
        between: list[tuple[ScriptCheckpoint, str]] = []
        fallback, _ = self._find_intact(
            [one for one in older if not one.is_part_of(newest)], between, tick
        )
        suspicion = (
            "the script failed on it twice"
            if newest.fingerprint == rejected
            else find_gap(newest, older, unverified)
        )
        if suspicion and fallback:  # a suspicion alone never makes a job start over
            return ResumeChoice(fallback, torn=[*torn, (newest, suspicion), *between])
        return ResumeChoice(newest, fallback, torn)

    def _find_intact(
        self,
        found: Sequence[ScriptCheckpoint],
        torn: list[tuple[ScriptCheckpoint, str]],
        tick: TickCallback,
    ) -> tuple[ScriptCheckpoint | None, list[str]]:
        """Return the first that is not certainly torn, with its unverified files.

        Add those before it to ``torn``.
        """
        for one in found:
            problem, unverified = self.inspect(one, tick)
            if problem is None:
                return one, unverified
            torn.append((one, problem))
        return None, []

    def prepare(self, generation: int, rejected: str | None, tick: TickCallback) -> ResumeChoice:
        """Make the newest whole checkpoint the newest match, because a script may look for it by
        itself.
        """
        self.return_suspect(tick)  # its agent may have died
        before = list(self._list_matches(tick))
        choice = self.choose(rejected, tick)
        chosen = choice.checkpoint
        if generation == 0:  # this job has written nothing outside, so it must move nothing there
            self.save(
                replace(
                    self.record,
                    foreign=tuple(
                        torn.fingerprint for torn, _ in choice.torn if is_below(torn.name, OUTSIDE)
                    ),
                )
            )
            if chosen and is_below(chosen.name, OUTSIDE):
                choice.fallback = None
        for torn, problem in choice.torn:
            if torn.stored_at == torn.name:
                outcome = self._clear_away(torn, torn.fingerprint == rejected, tick)
                self.say(
                    f"the script's checkpoint {torn.path} is not used, because {problem}{outcome}",
                    EventReason.STATE_UNUSABLE,
                )
        if chosen and chosen.stored_at != chosen.name:
            if any(
                one.name == chosen.name and one not in before for one in self._list_matches(tick)
            ):
                raise Changed(f"another process has just changed {chosen.path}. {_OWN_FOLDER}")
            self._install(self.files, chosen, chosen.name, tick)
            self.say(
                f"KeepStep put back its last whole copy of {chosen.path}", EventReason.RESTORING
            )
        backup = self.record.backup
        if (
            backup
            and chosen
            and chosen.name != backup.name
            and any(backup.is_part_of(torn) for torn, _ in choice.torn)
        ):
            self.replace_backup(None)
        settled = chosen.fingerprint if chosen and not choice.is_doubtful else self.record.settled
        self.save(replace(self.record, settled=settled, has_started=True))
        return choice

    def _clear_away(self, torn: ScriptCheckpoint, is_suspect: bool, tick: TickCallback) -> str:
        """Move it aside if it is this job's. Return the end of the message."""
        if not torn.written_ns or torn.fingerprint in self.record.foreign:
            return ""
        if self._has_other_writer(torn, tick):
            return f". It stays, because another process is writing it. {_OWN_FOLDER}"
        target = self._set_aside(torn.name, "torn")
        if is_suspect:
            self.save(replace(self.record, suspect=replace(torn, stored_at=target)))
        return f". KeepStep moved it to {format_file_name(target)}"

    def _has_other_writer(self, match: ScriptCheckpoint, tick: TickCallback) -> bool:
        """Call it while no rank runs.

        A writer on another machine shows only by its changes, so this may take ``QUIET_S``.
        """
        if not is_below(match.name, OUTSIDE):
            return False
        deadline = time.monotonic() + QUIET_S - max(0.0, time.time() - match.written_ns / 1e9)
        while match in self._list_matches(tick):
            busy = inodes_being_written(
                [int(pid) for pid in os.listdir("/proc") if pid.isdecimal()]
            )
            if any(path.is_relative_to(format_file_name(match.name)) for path in busy.values()):
                break
            if time.monotonic() >= deadline:
                return False
            self.say(
                f"the ranks wait up to {QUIET_S:g} s, in case another job is still writing "
                f"{match.path}",
                EventReason.RESTORING,
            )
            time.sleep(QUIET_S / 30)
        return True

    def return_suspect(self, tick: TickCallback) -> None:
        """Put the suspect back, unless the script has saved since. Call it while no rank runs."""
        suspect = self.record.suspect
        if suspect is None:
            return
        matches = list(self._list_matches(tick))
        names = (suspect.name, suspect.stored_at)  # the job can write the record
        is_valid = all(
            is_plain_path(name) and name.partition("/")[0] in (*SCRIPT_TOPS, KEPT, OUTSIDE)
            for name in names
        )
        if (
            is_valid
            and self.files.stat(suspect.stored_at)
            and all(one.written_ns <= suspect.written_ns for one in matches)
        ):
            if self.files.stat(suspect.name):
                self._set_aside(suspect.name, "replaced")
            self.files.move(suspect.stored_at, suspect.name)
            text = (
                f"KeepStep put {suspect.path} back, because the script made no progress from the "
                "checkpoint before it either"
            )
            self.say(
                f"{text}. If it fails on both, check restart.resume.args", EventReason.RESTORING
            )
        elif is_valid and self.files.stat(suspect.stored_at):
            text = (
                f"{suspect.path} may be whole, but it stays at "
                f"{format_file_name(suspect.stored_at)}, because the script has saved since"
            )
            self.say(text, EventReason.FILES_KEPT)
        self.save(replace(self.record, suspect=None))

    def inherit(self, parent: ScriptCheckpoints, tick: TickCallback) -> ScriptCheckpoint | None:
        """Copy the newest whole checkpoint of the job that this one retries, and return it.

        That job's files stay as they are.
        """
        choice = parent.choose(None, tick)
        chosen = choice.checkpoint
        if (
            chosen is None
            or not chosen.written_ns
            or (name := self.files.resolve(self._base / chosen.path)) is None
        ):
            return None
        if is_below(name, OUTSIDE) and chosen.stored_at == name:  # both jobs use this very file
            return None
        for torn, problem in choice.torn:
            self.say(
                f"the earlier job's checkpoint {torn.path} is not used, because {problem}",
                EventReason.STATE_UNUSABLE,
            )
        self._install(parent.files, chosen, name, tick)
        if choice.fallback:
            self.back_up(parent.files, choice.fallback, tick)
        self.save(
            replace(
                self.record,
                settled=None if choice.is_doubtful else replace(chosen, name=name).fingerprint,
            )
        )
        return chosen

    def _install(
        self, source: ScriptFiles, checkpoint: ScriptCheckpoint, name: str, tick: TickCallback
    ) -> None:
        if any(
            one.name == name and self._has_other_writer(one, tick)
            for one in self._list_matches(tick)
        ):
            raise Changed(f"another process is writing {checkpoint.path}. {_OWN_FOLDER}")
        with self.files.creating(name) as temporary:
            self._copy(source, checkpoint, temporary, tick)
            if self.files.stat(name):
                where = format_file_name(self._set_aside(name, "replaced"))
                self.say(
                    f"KeepStep moved {checkpoint.path} to {where}, "
                    "to make room for a newer or whole one",
                    EventReason.FILES_KEPT,
                )

    def back_up(
        self, source: ScriptFiles, checkpoint: ScriptCheckpoint, tick: TickCallback
    ) -> None:
        folder = f"{BACKUP}/{uuid.uuid4().hex}"
        with self.files.creating(folder) as temporary:
            self._copy(source, checkpoint, f"{temporary}/copy", tick)
            tick()
        self.replace_backup(replace(checkpoint, stored_at=f"{folder}/copy"))

    def _copy(
        self, source: ScriptFiles, checkpoint: ScriptCheckpoint, target: str, tick: TickCallback
    ) -> None:
        """Raises Changed too."""
        for file, (size, written_ns) in checkpoint.files.items():
            info = source.stat(checkpoint.stored_at + file)
            if info is None or (
                checkpoint.stored_at == checkpoint.name
                and (info.st_size, info.st_mtime_ns) != (size, written_ns)
            ):
                raise Changed(f"{checkpoint.path} changed while it was copied")
            self.files.write(
                target + file, source.read(checkpoint.stored_at + file, info, tick), written_ns
            )
        for file, (size, written_ns) in checkpoint.logs.items():
            self.files.write(
                target + file,
                source.read_prefix(checkpoint.stored_at + file, size, tick),
                written_ns,
            )

    def _set_aside(self, name: str, label: str) -> str:
        if is_below(name, OUTSIDE):  # it may be on another disk
            above, _, base = name.rpartition("/")
            target = f"{above}/.{label}-{uuid.uuid4().hex[:8]}/{base}"
        else:
            target = self.files.choose_kept_name(name, label)
        self.files.move(name, target)
        return target

    def retire_backup(self, backup: ScriptCheckpoint) -> None:
        """Stop resuming from the backup, but leave it to the user: it may be the last good state.

        It replaces the last such one.
        """
        self.files.remove(DELETED)
        self.files.move(backup.stored_at, f"{DELETED}/{backup.name}")
        self.replace_backup(None)
        text = (
            f"the script deleted its checkpoint {backup.path}, so a restart will not use it. "
            f"`keepstep download` has a copy in {DELETED}"
        )
        self.say(text, EventReason.FILES_KEPT)

    def replace_backup(self, backup: ScriptCheckpoint | None) -> None:
        self.save(replace(self.record, backup=backup))
        for folder in self.files.root.child(BACKUP).folders():
            if not (backup and is_below(backup.stored_at, f"{BACKUP}/{folder}")):
                self.files.remove(f"{BACKUP}/{folder}")
