"""Finds the checkpoint for ``restart.resume``, and backs up one that the script writes in place.

A checkpoint is *torn* if its save did not finish. It is *settled* once we have seen that the script
finished it. Until then, it is compared with the one before it. It is also *doubtful* if there is
one before it, and its format does not prove it whole. If the script keeps failing on it, it becomes
the *suspect*: it is moved aside for one start from the one before, and comes back unless that start
makes progress. No checkpoint is ever deleted.

A checkpoint's ``name`` is where the script writes it, and ``stored_at`` is where it lies. The two
differ only for our backup and for the suspect. A name outside the job's folder begins with OUTSIDE.
``written_ns`` is 0 for a checkpoint that came with the job's code. ``record`` is what we remember
across restarts. The callback ``tick`` reports progress, and raises once the work has been given up.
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
_ADVICE_OWN_FOLDER = "Give each job its own folder, or jobs resume from each other's checkpoints"
QUIET_S = 30.0  # without a change, before we move one that another job may be writing


@dataclass(frozen=True)
class _ResumeRecord:
    """What we remember about the script's checkpoints. It is stored beside the backup."""

    when: str  # the pattern for which this record holds
    backup: ScriptCheckpoint | None = None
    settled: str | None = None  # the fingerprint of the last settled checkpoint
    has_started: bool = False  # if so, a retry no longer inherits from its parent
    # Fingerprints of the torn checkpoints outside the job's folder that are older than the job.
    foreign: tuple[str, ...] = ()
    suspect: ScriptCheckpoint | None = None
    logs: tuple[str, ...] = ()  # files in a checkpoint's folder that are not part of a save


_RECORD = TypeAdapter(_ResumeRecord)


@dataclass
class ResumeChoice:
    """The checkpoint from which a script resumes, if any."""

    checkpoint: ScriptCheckpoint | None = None
    fallback: ScriptCheckpoint | None = None  # the one before, if ``checkpoint`` is doubtful
    # The newer checkpoints that we passed over, each with the reason.
    torn: list[tuple[ScriptCheckpoint, str]] = field(default_factory=list)

    @property
    def is_doubtful(self) -> bool:
        return self.fallback is not None


class ScriptCheckpoints:
    """The checkpoints that one job's script has saved: all that matches the pattern ``when``.

    ``say`` records an event for the user. All methods block, and raise OSError.
    """

    def __init__(self, files: ScriptFiles, when: str, say: EventCallback) -> None:
        self.files = files
        self.when = when
        self.report_event = say
        # A relative pattern starts in the job's saved/ folder if it has that prefix, else in work/.
        self._pattern_base = files.home / ("saved" if when.startswith(SAVED_PREFIX) else "work")
        # Start with an empty record, unless a readable one is stored for the same pattern.
        self.record = _ResumeRecord(when)
        with contextlib.suppress(FileNotFoundError, ValueError, StateError):
            stored = _RECORD.validate_json(
                read_small_file(files.root.child(BACKUP), RECORD, RECORD_BYTES)
            )
            if stored.when == when:  # a retry may have changed it
                self.record = stored

    def save(self, record: _ResumeRecord) -> None:
        """Make ``record`` the current one, and store it if it has changed."""
        if record != self.record:
            self.files.root.child(BACKUP).write(RECORD, [_RECORD.dump_json(record)])
            self.record = record

    def format_path(self, checkpoint: ScriptCheckpoint) -> str:
        """Return the path of a checkpoint that replaces ``{newest}`` in the script's arguments."""
        matched_path = self._pattern_base / checkpoint.path
        if self.files.resolve(matched_path) != checkpoint.name:
            # The match is a link, such as "latest", that leads to a torn checkpoint by now. So name
            # the chosen checkpoint directly.
            return str(self.files.home / format_file_name(checkpoint.name))
        if self.when.startswith(SAVED_PREFIX):
            return str(matched_path)
        return checkpoint.path

    def list_all(self, tick: TickCallback) -> list[ScriptCheckpoint]:
        """Return the matches and the backup, the newest first."""
        matches = {match.name: match for match in self._list_matches(tick)}
        checkpoints = list(matches.values())
        # Logs are files in a checkpoint's folder that are not part of a save. We may have found
        # more since we made the backup, so set them apart in the backup too, as in the matches.
        backup = self.record.backup.split_logs(self.record.logs) if self.record.backup else None
        if backup and self._is_backup_complete(backup):
            equals_original = backup.name in matches and matches[backup.name].files == backup.files
            if not equals_original:
                checkpoints.append(backup)
        return sort_newest_first(checkpoints)

    def _list_matches(self, tick: TickCallback) -> Iterator[ScriptCheckpoint]:
        """Yield each file or folder that matches the pattern, and that we can reach."""
        pattern = Path(self.when.removeprefix(SAVED_PREFIX))
        is_written = self.files.make_written_test()
        # The anchor is "/" for an absolute pattern, which then replaces the base.
        for match in (self._pattern_base / pattern.anchor).glob(str(pattern).lstrip("/")):
            tick()
            path = str(match if pattern.anchor else match.relative_to(self._pattern_base))
            name = self.files.resolve(match)
            # As in a shell, a wildcard must not match a name that begins with a dot.
            is_hidden = f"/{path}".count("/.") > f"/{pattern}".count("/.")
            # Also skip what is out of our reach, and the whole folders work/ and saved/.
            if name is None or name in SCRIPT_TOPS or is_hidden:
                continue
            match_info = self.files.stat(name)
            if match_info is None:
                continue
            file_infos = {
                file: info
                for file, info in islice(self.files.walk(name), MAX_SEARCHED)
                if stat.S_ISREG(info.st_mode)
            }
            files = {
                file.removeprefix(name): (info.st_size, info.st_mtime_ns)
                for file, info in file_infos.items()
            }
            # The checkpoint's time is that of its newest file. An empty folder uses its own. Files
            # that came with the job's code do not count, so such a checkpoint gets the time 0.
            write_times_ns = [
                info.st_mtime_ns
                for info in file_infos.values() or [match_info]
                if is_written(info) or is_below(name, OUTSIDE)
            ]
            checkpoint = ScriptCheckpoint(
                path, name, stored_at=name, files=files, written_ns=max(write_times_ns, default=0)
            )
            # Set apart the known logs: files in the checkpoint's folder that are not part of a
            # save.
            yield checkpoint.split_logs(self.record.logs)

    def _is_backup_complete(self, backup: ScriptCheckpoint) -> bool:
        """Return whether the recorded backup has safe paths, and all its files are there.

        The job can write the record, and a lost node may have stored only a part of the files.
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
        """Check the format of each file in a checkpoint.

        Return why it is certainly torn, or None. Also return the files whose format cannot tell.
        """
        unverified = []
        for file in checkpoint.files:
            tick()
            with self.files.open(checkpoint.stored_at + file) as opened:
                is_whole = is_complete_file(opened, checkpoint.name + file)
            if is_whole is None:
                unverified.append(file)
            elif not is_whole:
                return f"{file.lstrip('/') or 'it'} is cut short", []
        problem = None if checkpoint.bytes else "it is empty"
        return problem, unverified

    def choose(self, rejected: str | None, tick: TickCallback) -> ResumeChoice:
        """Find the newest whole checkpoint, and change nothing.

        We skip the checkpoints whose format proves them torn. We take the next one if something
        shows that its save has finished. Otherwise we compare it with the one before, and fall back
        to that one if there is a reason for suspicion.

        ``rejected``: the fingerprint of a checkpoint on which the script has failed.
        """
        newest_first = self.list_all(tick)
        torn: list[tuple[ScriptCheckpoint, str]] = []
        newest, unverified = self._find_intact(newest_first, torn, tick)
        if newest is None:
            # A folder with a fixed name may hold several checkpoints, of which only one is torn. So
            # we still resume from it, and leave the choice to the script.
            if newest_first and not glob.has_magic(self.when):
                match = newest_first[0]
                if match.is_folder and match.bytes:
                    return ResumeChoice(match)
            return ResumeChoice(torn=torn)

        is_from_code = not newest.written_ns
        is_settled = newest.fingerprint == self.record.settled or is_from_code
        # If the script has begun a later save under another name, it had finished this one.
        script_has_moved_on = any(later.name != newest.name for later, _ in torn)
        format_proves_whole = not newest.is_folder and not unverified
        if is_settled or script_has_moved_on or format_proves_whole:
            return ResumeChoice(newest, torn=torn)

        # Its save may have been interrupted, so compare it with the one before.
        older = newest_first[len(torn) + 1 :]
        # A backup from the same save would be torn in the same way, so it is no fallback.
        from_earlier_saves = [other for other in older if not other.is_part_of(newest)]
        torn_between: list[tuple[ScriptCheckpoint, str]] = []
        fallback, _ = self._find_intact(from_earlier_saves, torn_between, tick)
        suspicion = (
            "the script failed on it twice"
            if newest.fingerprint == rejected
            else find_gap(newest, older, unverified)
        )
        if suspicion and fallback:  # a suspicion alone never makes a job start over
            return ResumeChoice(fallback, torn=[*torn, (newest, suspicion), *torn_between])
        return ResumeChoice(newest, fallback, torn)

    def _find_intact(
        self,
        checkpoints: Sequence[ScriptCheckpoint],
        torn: list[tuple[ScriptCheckpoint, str]],
        tick: TickCallback,
    ) -> tuple[ScriptCheckpoint | None, list[str]]:
        """Return the first that is not certainly torn, with its unverified files.

        Add those before it to ``torn``.
        """
        for checkpoint in checkpoints:
            problem, unverified = self.inspect(checkpoint, tick)
            if problem is None:
                return checkpoint, unverified
            torn.append((checkpoint, problem))
        return None, []

    def prepare(self, generation: int, rejected: str | None, tick: TickCallback) -> ResumeChoice:
        """Choose the checkpoint to resume from, and make it the newest match.

        A script may look for its newest checkpoint by itself. So we move torn ones aside, and put
        the backup back if we have chosen that. ``rejected``: the fingerprint of a checkpoint on
        which the script has failed.
        """
        # A suspect usually comes back when its generation ends, but that agent may have died.
        self.return_suspect(tick)
        matches_before = list(self._list_matches(tick))
        choice = self.choose(rejected, tick)
        chosen = choice.checkpoint
        # At its first start, the job has written nothing outside its folder, so it must move
        # nothing there. We record the torn checkpoints there as foreign. We don't doubt the chosen
        # one, because a doubtful checkpoint may be moved aside later.
        if generation == 0:
            foreign = tuple(
                torn.fingerprint for torn, _ in choice.torn if is_below(torn.name, OUTSIDE)
            )
            self.save(replace(self.record, foreign=foreign))
            if chosen and is_below(chosen.name, OUTSIDE):
                choice.fallback = None
        for torn, problem in choice.torn:
            if torn.stored_at == torn.name:  # otherwise it is our backup
                is_suspect = torn.fingerprint == rejected
                outcome = self._clear_away(torn, is_suspect, tick)
                self.report_event(
                    f"the script's checkpoint {torn.path} is not used, because {problem}{outcome}",
                    EventReason.STATE_UNUSABLE,
                )
        if chosen and chosen.stored_at != chosen.name:
            self._put_backup_back(chosen, matches_before, tick)
        # Drop a backup of a torn save, or the next restart could choose it.
        backup = self.record.backup
        if backup and chosen and chosen.name != backup.name:
            is_backup_of_torn_save = any(backup.is_part_of(torn) for torn, _ in choice.torn)
            if is_backup_of_torn_save:
                self.replace_backup(None)
        settled = chosen.fingerprint if chosen and not choice.is_doubtful else self.record.settled
        self.save(replace(self.record, settled=settled, has_started=True))
        return choice

    def _put_backup_back(
        self,
        backup: ScriptCheckpoint,
        matches_before: Sequence[ScriptCheckpoint],
        tick: TickCallback,
    ) -> None:
        """Copy the backup to where the script looks for it.

        Raises Changed if another process has written there since we listed ``matches_before``.
        """
        if any(
            match.name == backup.name and match not in matches_before
            for match in self._list_matches(tick)
        ):
            raise Changed(f"another process has just changed {backup.path}. {_ADVICE_OWN_FOLDER}")
        self._install(self.files, backup, backup.name, tick)
        self.report_event(
            f"KeepStep put back its last whole copy of {backup.path}", EventReason.RESTORING
        )

    def _clear_away(self, torn: ScriptCheckpoint, is_suspect: bool, tick: TickCallback) -> str:
        """Move a torn checkpoint aside if this job wrote it.

        Return a sentence for the user that says what became of it, or "" if it is not ours to move.
        """
        if not torn.written_ns or torn.fingerprint in self.record.foreign:
            return ""
        if self._has_other_writer(torn, tick):
            return f". It stays, because another process is writing it. {_ADVICE_OWN_FOLDER}"
        target = self._set_aside(torn.name, "torn")
        if is_suspect:
            self.save(replace(self.record, suspect=replace(torn, stored_at=target)))
        return f". KeepStep moved it to {format_file_name(target)}"

    def _has_other_writer(self, match: ScriptCheckpoint, tick: TickCallback) -> bool:
        """Return whether another job is writing a checkpoint outside this job's folder.

        Call it while no rank runs. A writer on another machine shows only by its changes, so this
        may take ``QUIET_S``.
        """
        if not is_below(match.name, OUTSIDE):
            return False
        # We wait until it has not changed for QUIET_S. The time since its last write counts too.
        unchanged_s = max(0.0, time.time() - match.written_ns / 1e9)
        deadline = time.monotonic() + QUIET_S - unchanged_s
        while match in self._list_matches(tick):  # as long as it does not change
            all_pids = [int(pid) for pid in os.listdir("/proc") if pid.isdecimal()]
            open_paths = inodes_being_written(all_pids).values()
            if any(path.is_relative_to(format_file_name(match.name)) for path in open_paths):
                return True
            if time.monotonic() >= deadline:
                return False
            self.report_event(
                f"the ranks wait up to {QUIET_S:g} s, in case another job is still writing "
                f"{match.path}",
                EventReason.RESTORING,
            )
            time.sleep(QUIET_S / 30)
        return True  # it has changed, although none of our ranks runs

    def return_suspect(self, tick: TickCallback) -> None:
        """Put the suspect back, unless the script has saved since. Call it while no rank runs."""
        suspect = self.record.suspect
        if suspect is None:
            return
        matches = list(self._list_matches(tick))
        has_saved_since = any(match.written_ns > suspect.written_ns for match in matches)
        # The job can write the record, so check the names before we move anything.
        names = (suspect.name, suspect.stored_at)
        has_safe_names = all(
            is_plain_path(name) and name.partition("/")[0] in (*SCRIPT_TOPS, KEPT, OUTSIDE)
            for name in names
        )
        still_exists = has_safe_names and self.files.stat(suspect.stored_at)
        if still_exists and not has_saved_since:
            if self.files.stat(suspect.name):  # the checkpoint before it has taken its place
                self._set_aside(suspect.name, "replaced")
            self.files.move(suspect.stored_at, suspect.name)
            text = (
                f"KeepStep put {suspect.path} back, because the script made no progress from the "
                "checkpoint before it either"
            )
            self.report_event(
                f"{text}. If it fails on both, check restart.resume.args", EventReason.RESTORING
            )
        elif still_exists:
            text = (
                f"{suspect.path} may be whole, but it stays at "
                f"{format_file_name(suspect.stored_at)}, because the script has saved since"
            )
            self.report_event(text, EventReason.FILES_KEPT)
        self.save(replace(self.record, suspect=None))

    def inherit(self, parent: ScriptCheckpoints, tick: TickCallback) -> ScriptCheckpoint | None:
        """Copy the newest whole checkpoint of the job that this one retries, and return it.

        That job's files stay as they are.
        """
        choice = parent.choose(rejected=None, tick=tick)
        chosen = choice.checkpoint
        if chosen is None or not chosen.written_ns:  # without a time, it came with the code
            return None
        name = self.files.resolve(self._pattern_base / chosen.path)
        if name is None:  # in this job, the path leads out of our reach
            return None
        if is_below(name, OUTSIDE) and chosen.stored_at == name:  # both jobs use this very file
            return None
        for torn, problem in choice.torn:
            self.report_event(
                f"the earlier job's checkpoint {torn.path} is not used, because {problem}",
                EventReason.STATE_UNUSABLE,
            )
        self._install(parent.files, chosen, name, tick)
        # If the chosen one is doubtful, the one before it becomes our backup.
        if choice.fallback:
            self.back_up(parent.files, choice.fallback, tick)
        settled = None if choice.is_doubtful else replace(chosen, name=name).fingerprint
        self.save(replace(self.record, settled=settled))
        return chosen

    def _install(
        self, source: ScriptFiles, checkpoint: ScriptCheckpoint, name: str, tick: TickCallback
    ) -> None:
        """Copy a checkpoint from ``source`` to ``name``. What is there already is moved aside."""
        if any(
            match.name == name and self._has_other_writer(match, tick)
            for match in self._list_matches(tick)
        ):
            raise Changed(f"another process is writing {checkpoint.path}. {_ADVICE_OWN_FOLDER}")
        with self.files.creating(name) as temporary:
            self._copy_files(source, checkpoint, temporary, tick)
            if self.files.stat(name):
                where = format_file_name(self._set_aside(name, "replaced"))
                self.report_event(
                    f"KeepStep moved {checkpoint.path} to {where}, "
                    "to make room for a newer or whole one",
                    EventReason.FILES_KEPT,
                )

    def back_up(
        self, source: ScriptFiles, checkpoint: ScriptCheckpoint, tick: TickCallback
    ) -> None:
        """Copy a checkpoint from ``source``, and let the copy replace the earlier backup."""
        # Each backup gets a new folder, so that the earlier one stays until this one is whole. The
        # checkpoint, which may be a single file, lies in that folder under the name "copy".
        folder = f"{BACKUP}/{uuid.uuid4().hex}"
        with self.files.creating(folder) as temporary:
            self._copy_files(source, checkpoint, f"{temporary}/copy", tick)
            tick()
        self.replace_backup(replace(checkpoint, stored_at=f"{folder}/copy"))

    def _copy_files(
        self, source: ScriptFiles, checkpoint: ScriptCheckpoint, target: str, tick: TickCallback
    ) -> None:
        """Copy a checkpoint's files and logs to ``target``, with their times.

        Raises Changed if the script has changed one since it was listed. A log may have grown.
        """
        is_original = checkpoint.stored_at == checkpoint.name  # and not a backup
        for file, (size, written_ns) in checkpoint.files.items():
            info = source.stat(checkpoint.stored_at + file)
            if info is None or (
                is_original and (info.st_size, info.st_mtime_ns) != (size, written_ns)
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
        """Move a checkpoint to a new folder with ``label`` in its name. Return its new name."""
        if is_below(name, OUTSIDE):  # keep it nearby, because ``kept/`` may be on another disk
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
        self.report_event(text, EventReason.FILES_KEPT)

    def replace_backup(self, backup: ScriptCheckpoint | None) -> None:
        """Record ``backup`` as the only one, and remove all others. None removes all."""
        self.save(replace(self.record, backup=backup))
        for folder in self.files.root.child(BACKUP).folders():
            if not (backup and is_below(backup.stored_at, f"{BACKUP}/{folder}")):
                self.files.remove(f"{BACKUP}/{folder}")
