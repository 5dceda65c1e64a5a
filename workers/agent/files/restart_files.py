"""What an agent does with the script's own files around one generation.

It chooses the checkpoint that the script resumes from, among the files and folders that match the
pattern ``restart.resume.when``. The *watch* then follows the script's later saves. The *guard*
copies the job's files before the restart, in case the script overwrites them.

Files have the names of ``ScriptFiles``: a path in the job's folder, or ``outside/`` and an absolute
path. The callback ``tick`` reports progress, and raises once the work has been given up.
"""

from __future__ import annotations

import contextlib
import glob
import posixpath
import shlex
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import cached_property
from itertools import takewhile
from pathlib import Path, PurePosixPath

from keepstep.reasons import EventReason
from workers.agent.node_context import NodeContext
from workers.agent.ranks.job_environment import JobEnvironment
from workers.agent.ranks.processes import RankProcesses
from workers.contract.group_spec import SAVED_PREFIX, ResumePolicy
from workers.contract.orders import PrepareFiles
from workers.files.checkpoint_rules import name_series
from workers.files.checkpoint_watch import CheckpointWatch
from workers.files.external_paths import find_named_places
from workers.files.index import files_folder, find_newest_versions, read_indexes
from workers.files.mirror import FileMirror, OpenInodeLister
from workers.files.open_files import OpenFileLists
from workers.files.overwrites import EventCallback, OverwriteGuard
from workers.files.script_checkpoints import ResumeChoice, ScriptCheckpoints
from workers.files.script_files import BACKUP, OUTSIDE, STARTED, ScriptFiles
from workers.files.tree import TickCallback, is_below
from workers.storage.folders import local_path

RECOVERY_S = 5.0  # large copies leave the disk and the CPU to a recovery for at most this long
PARENT_CHECKPOINTS = 3  # a retry downloads this many, because the newest may be torn


class RestartFiles:
    """Chooses the script's checkpoint for one generation, and guards against overwrites.

    All methods block, and raise the errors of disk and storage.
    """

    def __init__(
        self,
        context: NodeContext,
        environment: JobEnvironment,
        ranks: RankProcesses,
        order: PrepareFiles,
        say: EventCallback,
    ) -> None:
        self._context = context
        self._environment = environment
        self._ranks = ranks
        self._report = say
        self._spec = context.spec
        self.order = order
        self._files = ScriptFiles(context.home, reaches_outside=not context.spec.in_container)
        self.guard = OverwriteGuard(
            self._files, order.generation, context.spec.restart.keep_gb, say, self._is_rotation
        )
        self.watch: CheckpointWatch | None = None
        self.arguments: tuple[str, ...] = ()
        self._watch_lock = threading.Lock()
        # The name of the checkpoint from which the script starts, without its numbers.
        self._resumed_series: str | None = None
        # Whether the job may write outside its folder. We assume so until
        # ``copy_endangered_files`` has looked.
        self.may_write_outside = True

    @property
    def shares_checkpoints(self) -> bool:
        """Whether several nodes may write the matches of ``restart.resume.when`` to one disk."""
        resume = self._spec.restart.resume
        if resume is None or len(self._spec.nodes) <= 1:
            return False
        has_shared_disk = bool(local_path(self._spec.storage_url))
        is_absolute_path = resume.when.startswith("/")
        return has_shared_disk or is_absolute_path

    @cached_property
    def _open_files(self) -> OpenFileLists:
        return OpenFileLists(self._spec.storage_url, self.order.generation)

    def mark_start(self, tick: TickCallback) -> None:
        """Record when the job began, so that later nodes know which outside files are older."""
        if self._files.stat(STARTED) is None:
            self._files.write(STARTED, [], self._files.read_start_ns(), durable=False)

    def choose_checkpoint(
        self, resume: ResumePolicy, find_parent_url: Callable[[], str | None], tick: TickCallback
    ) -> None:
        """Choose the script's checkpoint, set ``arguments`` for it, and follow later saves."""
        checkpoints = ScriptCheckpoints(self._files, resume.when, self._report)
        # A retry begins with the newest checkpoint of the job that it retries, its parent.
        if not checkpoints.record.has_started and (parent_url := find_parent_url()):
            self._inherit_checkpoint(checkpoints, parent_url, tick)
        # ``rejected`` identifies a checkpoint on which the script has failed.
        choice = checkpoints.prepare(self.order.generation, self.order.rejected, tick)
        self._start_watch(checkpoints, choice)
        if choice.checkpoint is None:
            text = (
                "starts without restart.resume.args, because no whole checkpoint matches "
                f"{resume.when}"
            )
        else:
            # This is the name without its numbers, which the script's later checkpoints share.
            self._resumed_series = name_series(choice.checkpoint.name)
            self.arguments = tuple(
                word.replace("{newest}", checkpoints.format_path(choice.checkpoint))
                for word in resume.args
            )
            text = (
                f"starts from the script's checkpoint {choice.checkpoint.path}, "
                f"with {shlex.join(self.arguments) or 'the same command'}"
            )
            if self.order.has_state:  # the ranks also restore a state from KeepStep
                text += (
                    ". A training with snapshots gets its state from KeepStep, "
                    "so don't load that checkpoint after `run.restore`"
                )
        self._report(f"generation {self.order.generation} {text}", EventReason.RESTORING)

    def skip_checkpoint(self, resume: ResumePolicy, tick: TickCallback) -> None:
        """Start without the script's checkpoint, because the ranks restore a snapshot.

        We still follow the script's saves, in case a later training has no snapshots.
        """
        checkpoints = ScriptCheckpoints(self._files, resume.when, self._report)
        # Record that this job has started. Otherwise, if it is a retry, a later restart would fetch
        # the older checkpoint of the job that it retries.
        checkpoints.save(replace(checkpoints.record, has_started=True))
        self._start_watch(checkpoints, ResumeChoice())
        text = (
            "starts without restart.resume.args, because each of its trainings so far has had "
            "snapshots"
        )
        self._report(f"generation {self.order.generation} {text}", EventReason.RESTORING)

    def _start_watch(self, checkpoints: ScriptCheckpoints, choice: ResumeChoice) -> None:
        # The watch backs up a checkpoint folder only if this node sees the files of all ranks.
        sees_all_files = len(self._spec.nodes) == 1 or self.shares_checkpoints
        # On a shared disk, other nodes may still be writing a checkpoint. They list their open
        # files.
        other_nodes = self._open_files if self.shares_checkpoints else None
        self.watch = CheckpointWatch(
            checkpoints, choice, self._spec.restart.keep_gb, sees_all_files, other_nodes
        )

    def _inherit_checkpoint(
        self, checkpoints: ScriptCheckpoints, parent_url: str, tick: TickCallback
    ) -> None:
        """Copy the newest whole checkpoint of the job that this one retries."""
        with self._open_parent_folder(parent_url, checkpoints.when, tick) as home:
            parent = ScriptCheckpoints(
                ScriptFiles(home, reaches_outside=not self._spec.in_container),
                checkpoints.when,
                self._report,
            )
            copied = checkpoints.inherit(parent, tick)
            if copied:
                self._report(
                    f"KeepStep copied {copied.path} from {parent_url.rpartition('/')[2]}",
                    EventReason.RESTORING,
                )

    @contextlib.contextmanager
    def _open_parent_folder(self, url: str, when: str, tick: TickCallback) -> Iterator[Path]:
        """Yield a local folder with the checkpoints of the job that this one retries.

        From an object store, we download those that match ``when`` into a temporary folder.
        """
        home = local_path(url)
        if home:
            yield home
            return
        with tempfile.TemporaryDirectory(dir=self._context.tmp) as folder:
            mirror = FileMirror(
                Path(folder), url, lambda text: self._report(text, EventReason.RECORD_INCOMPLETE)
            )
            # BACKUP has our last whole copy of that job's checkpoint, in case the newest is torn.
            mirror.pull(tick, [BACKUP, *_find_stored_matches(url, when)])
            yield Path(folder)

    def copy_endangered_files(
        self, let_ranks_start: Callable[[], object], tick: TickCallback
    ) -> None:
        """Copy the files that this generation may overwrite.

        Ranks that restore a state from KeepStep need not wait for large copies. Before such a copy,
        we let the ranks start, and pause until they train again, at most RECOVERY_S in all. Then
        our copies do not take the disk and the CPU from the recovery.
        """
        deadline = time.monotonic() + RECOVERY_S

        def yield_to_recovery() -> None:
            let_ranks_start()
            while time.monotonic() < deadline and not self._has_recovered:
                tick()
                time.sleep(0.05)

        # Outside the job's folder, we guard the paths that its command and its variables name, and
        # the checkpoints that its script has saved there.
        outside_places = find_named_places(
            self._files, (*self._spec.command, *self._environment.job_variables.values())
        )
        if self.watch:
            outside_places.update(
                checkpoint.name
                for checkpoint in self.watch.checkpoints.list_all(tick)
                if is_below(checkpoint.name, OUTSIDE)
            )
        self.may_write_outside = bool(outside_places)
        before_slow_copy = yield_to_recovery if self.order.has_state else lambda: None
        self.guard.hold_copies(outside_places, tick, before_slow_copy)
        # The first node tells the user which places are guarded.
        if self._context.index == self._spec.active_indexes[0]:
            self._report(self.guard.describe_reach(), EventReason.RESTORING)

    @property
    def _has_recovered(self) -> bool:
        return self._ranks.generation == self.order.generation and self._ranks.all_training

    def _is_rotation(self, name: str) -> bool:
        """Return whether the loss of the file ``name`` is the script's normal rotation.

        It is if the script has resumed, and then replaced its checkpoint or deleted a numbered
        file.
        """
        # The step from which each rank went on: the one that KeepStep restored, or else the one
        # that the script loaded itself. None if it is unknown.
        start_steps = [
            rank.loaded_step if rank.restored is None else rank.restored
            for rank in self._ranks.reports()
        ]
        has_started_over = 0 in start_steps
        has_resumed = any(start_steps) or self._resumed_series
        if has_started_over or not has_resumed:
            return False
        # Apart from its numbers, the name is that of the resumed checkpoint, or of a file in it.
        if self._resumed_series and is_below(name_series(name), self._resumed_series):
            return True
        # Digits in the name of the guarded folder itself do not count.
        folders_above = [place for place in self.guard.outside_places if is_below(name, place)]
        relative_name = name.removeprefix(max(folders_above, key=len, default=""))
        is_numbered = any(map(str.isdigit, relative_name))
        return is_numbered and self._files.stat(name) is None

    def follow_saves(self, list_open_inodes: OpenInodeLister, tick: TickCallback) -> None:
        """Check the script's newest save once. Only the node with a ``watch`` calls this."""
        assert self.watch is not None
        with self._watch_lock:
            # A step proves that the checkpoint from which the script has resumed was whole.
            if self._has_stepped:
                self.watch.note_progress()
            self.watch.check_newest_save(time.monotonic(), list_open_inodes, tick)

    @property
    def _has_stepped(self) -> bool:
        return any(
            (rank.first_step_at or rank.updates) and rank.generation == self.order.generation
            for rank in self._ranks.reports()
        )

    def publish_open_files(
        self, list_open_inodes: Callable[[], Mapping[int, Path] | None], tick: TickCallback
    ) -> None:
        """Tell the node that follows the saves which checkpoint files this one is writing.

        After a rank has died, ``list_open_inodes`` returns None. The last list then stays, so that
        the files which the rank was writing do not look finished.
        """
        assert self._spec.restart.resume is not None
        open_files = list_open_inodes()
        if open_files is None:
            return
        # Checkpoints lie below the part of the pattern that comes before its first wildcard.
        # Relative patterns start in work/. SAVED_PREFIX stands for saved/, which lies beside it.
        pattern = Path(self._spec.restart.resume.when.replace(SAVED_PREFIX, "../saved/"))
        fixed_parts = takewhile(lambda part: not glob.has_magic(part), pattern.parts)
        top = self._files.resolve(Path(self._files.home, "work", *fixed_parts)) or OUTSIDE
        open_names = map(self._files.resolve, open_files.values())
        checkpoint_names = [name for name in open_names if name and is_below(name, top)]
        self._open_files.publish(self._context.index, checkpoint_names)

    @property
    def has_suspect(self) -> bool:
        """Whether we have moved a checkpoint aside because the script kept failing on it."""
        return self.watch is not None and self.watch.checkpoints.record.suspect is not None

    def finish(self, tick: TickCallback) -> None:
        """After the ranks have ended, keep the copies of the files that they have overwritten.

        If the ranks were interrupted, a restart may follow, so the guard's other copies stay. We
        also put back the *suspect*, a checkpoint that we moved aside because the script kept
        failing on it. If the script has made a step without the suspect, it stays where it is.

        If the script has run to its end, remove all other copies, and the backup of its checkpoint.
        """
        # A rank that we asked to stop may exit with code 0, although it has not finished.
        was_interrupted = not self._ranks.all_succeeded or any(
            rank.signaled_by_us for rank in self._ranks.reports()
        )
        if was_interrupted:
            self.guard.keep_overwritten(tick)
            if self.watch and self.has_suspect:
                with self._watch_lock:
                    if self._has_stepped:
                        self.watch.note_progress()  # this drops the suspect from the record
                    self.watch.checkpoints.return_suspect(tick)
            return
        self.guard.release(tick)
        if self.watch:
            with self._watch_lock:
                self.watch.checkpoints.replace_backup(None)


def _find_stored_matches(url: str, when: str) -> list[str]:
    """Return the newest files and folders in an object store that match the pattern ``when``.

    Stop at PARENT_CHECKPOINTS matches. One is not enough, because the newest may be half-written.
    For a link, the result also has its target.
    """
    # The pattern starts in the job's folder work/, or in saved/ if it has SAVED_PREFIX.
    top = "saved" if when.startswith(SAVED_PREFIX) else "work"
    # We match with fnmatch, which lacks "**/". Its "*" does the same, because it matches slashes.
    pattern = str(PurePosixPath(top, when.removeprefix(SAVED_PREFIX))).replace("**/", "*")
    matches: dict[str, None] = {}  # an ordered set
    versions = find_newest_versions(read_indexes(files_folder(url)))
    for path in sorted(versions, key=lambda path: versions[path].age_key, reverse=True):
        version = versions[path]
        match = _find_outermost_match(PurePosixPath(path), pattern)
        # The mirror records a deletion as a version with neither content nor a link's target.
        is_deleted = not (version.data or version.link)
        if match and not is_deleted and len(matches) < PARENT_CHECKPOINTS:
            matches[match] = None
            if version.link:
                target = posixpath.join(posixpath.dirname(path), version.link)
                matches[posixpath.normpath(target)] = None
    return list(matches)


def _find_outermost_match(path: PurePosixPath, pattern: str) -> str | None:
    """Return the highest folder above ``path`` that matches, or else ``path`` if it does."""
    for candidate in (*reversed(path.parents), path):
        if fnmatchcase(str(candidate), pattern):
            return str(candidate)
    return None
