"""What an agent does with the script's own files around one generation: it chooses the checkpoint,
and guards against overwrites.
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
        self._say = say
        self._spec = context.spec
        self.order = order
        self._files = ScriptFiles(context.home, reaches_outside=not context.spec.in_container)
        self.guard = OverwriteGuard(
            self._files, order.generation, context.spec.restart.keep_gb, say, self._is_rotation
        )
        self.watch: CheckpointWatch | None = None
        self.arguments: tuple[str, ...] = ()
        self._watching = threading.Lock()
        self._series: str | None = None  # of the checkpoint from which the script starts
        self.has_places = True  # outside the job's folder; also until we know

    @property
    def shares_checkpoints(self) -> bool:
        """Whether several nodes may write the matches of ``restart.resume.when`` to one disk."""
        resume = self._spec.restart.resume
        return (
            resume is not None
            and len(self._spec.nodes) > 1
            and (bool(local_path(self._spec.storage_url)) or resume.when.startswith("/"))
        )

    @cached_property
    def _open_files(self) -> OpenFileLists:
        return OpenFileLists(self._spec.storage_url, self.order.generation)

    def mark_start(self, tick: TickCallback) -> None:
        """Let later nodes know which files outside are older than the job."""
        if self._files.stat(STARTED) is None:
            self._files.write(STARTED, [], self._files.read_start_ns(), durable=False)

    def choose_checkpoint(
        self, resume: ResumePolicy, find_parent_url: Callable[[], str | None], tick: TickCallback
    ) -> None:
        """Choose the script's checkpoint, set ``arguments`` for it, and follow later saves."""
        own = ScriptCheckpoints(self._files, resume.when, self._say)
        if not own.record.has_started and (parent_url := find_parent_url()):
            self._inherit(own, parent_url, tick)
        choice = own.prepare(self.order.generation, self.order.rejected, tick)
        self._start_watch(own, choice)
        if choice.checkpoint is None:
            text = (
                "starts without restart.resume.args, because no whole checkpoint matches "
                f"{resume.when}"
            )
        else:
            self._series = name_series(choice.checkpoint.name)
            self.arguments = tuple(
                word.replace("{newest}", own.format_path(choice.checkpoint)) for word in resume.args
            )
            text = (
                f"starts from the script's checkpoint {choice.checkpoint.path}, "
                f"with {shlex.join(self.arguments) or 'the same command'}"
            )
            if self.order.has_state:
                text += (
                    ". A training with snapshots gets its state from KeepStep, "
                    "so don't load that checkpoint after `run.restore`"
                )
        self._say(f"generation {self.order.generation} {text}", EventReason.RESTORING)

    def skip_checkpoint(self, resume: ResumePolicy, tick: TickCallback) -> None:
        """Only follow the saves, in case a later training has no snapshots."""
        own = ScriptCheckpoints(self._files, resume.when, self._say)
        # Or a later start of a retry would fetch its parent's older checkpoint.
        own.save(replace(own.record, has_started=True))
        self._start_watch(own, ResumeChoice())
        text = (
            "starts without restart.resume.args, because each of its trainings so far has had "
            "snapshots"
        )
        self._say(f"generation {self.order.generation} {text}", EventReason.RESTORING)

    def _start_watch(self, own: ScriptCheckpoints, choice: ResumeChoice) -> None:
        sees_all = len(self._spec.nodes) == 1 or self.shares_checkpoints
        other_nodes = self._open_files if self.shares_checkpoints else None
        self.watch = CheckpointWatch(own, choice, self._spec.restart.keep_gb, sees_all, other_nodes)

    def _inherit(self, own: ScriptCheckpoints, parent_url: str, tick: TickCallback) -> None:
        with self._open_parent(parent_url, own.when, tick) as home:
            parent = ScriptCheckpoints(
                ScriptFiles(home, reaches_outside=not self._spec.in_container), own.when, self._say
            )
            copied = own.inherit(parent, tick)
            if copied:
                self._say(
                    f"KeepStep copied {copied.path} from {parent_url.rpartition('/')[2]}",
                    EventReason.RESTORING,
                )

    @contextlib.contextmanager
    def _open_parent(self, url: str, when: str, tick: TickCallback) -> Iterator[Path]:
        home = local_path(url)
        if home:
            yield home
            return
        with tempfile.TemporaryDirectory(dir=self._context.tmp) as folder:
            mirror = FileMirror(
                Path(folder), url, lambda text: self._say(text, EventReason.RECORD_INCOMPLETE)
            )
            mirror.pull(tick, [BACKUP, *_find_stored_matches(url, when)])
            yield Path(folder)

    def hold(self, let_ranks_start: Callable[[], object], tick: TickCallback) -> None:
        """Copy the files that this generation may overwrite.

        Ranks that have a state from KeepStep need not wait for large ones.
        """
        deadline = time.monotonic() + RECOVERY_S

        def yield_to_recovery() -> None:
            let_ranks_start()
            while time.monotonic() < deadline and not (
                self._ranks.generation == self.order.generation and self._ranks.all_training
            ):
                tick()
                time.sleep(0.05)

        places = find_named_places(
            self._files, (*self._spec.command, *self._environment.job_variables.values())
        )
        if self.watch:
            places.update(
                one.name
                for one in self.watch.checkpoints.list_all(tick)
                if is_below(one.name, OUTSIDE)
            )
        self.has_places = bool(places)
        self.guard.hold(places, tick, yield_to_recovery if self.order.has_state else lambda: None)
        if self._context.index == self._spec.active_indexes[0]:
            self._say(self.guard.describe_reach(), EventReason.RESTORING)

    def _is_rotation(self, name: str) -> bool:
        """Return whether a script that has resumed has replaced its checkpoint, or deleted a
        numbered file.
        """
        starts = [
            rank.loaded_step if rank.restored is None else rank.restored
            for rank in self._ranks.reports()
        ]
        if 0 in starts or not (any(starts) or self._series):
            return False
        if self._series and is_below(name_series(name), self._series):
            return True
        place = max(
            (place for place in self.guard.places if is_below(name, place)), key=len, default=""
        )
        return any(map(str.isdigit, name.removeprefix(place))) and self._files.stat(name) is None

    def follow_saves(self, writing: OpenInodeLister, tick: TickCallback) -> None:
        assert self.watch is not None
        with self._watching:
            if self._has_stepped:
                self.watch.note_progress()
            self.watch.look(time.monotonic(), writing, tick)

    @property
    def _has_stepped(self) -> bool:
        return any(
            (rank.first_step_at or rank.updates) and rank.generation == self.order.generation
            for rank in self._ranks.reports()
        )

    def publish_open_files(
        self, writing: Callable[[], Mapping[int, Path] | None], tick: TickCallback
    ) -> None:
        """Tell the node that follows the saves what this one is writing.

        After a rank has died, the last list stays.
        """
        assert self._spec.restart.resume is not None
        busy = writing()
        if busy is None:
            return
        parts = Path(self._spec.restart.resume.when.replace(SAVED_PREFIX, "../saved/")).parts
        top = (
            self._files.resolve(
                Path(
                    self._files.home,
                    "work",
                    *takewhile(lambda part: not glob.has_magic(part), parts),
                )
            )
            or OUTSIDE
        )
        names = [
            name for name in map(self._files.resolve, busy.values()) if name and is_below(name, top)
        ]
        self._open_files.publish(self._context.index, names)

    @property
    def has_suspect(self) -> bool:
        return self.watch is not None and self.watch.checkpoints.record.suspect is not None

    def finish(self, tick: TickCallback) -> None:
        """Keep what the ranks have overwritten.

        If the script has run to its end, remove all other copies.
        """
        if not self._ranks.all_succeeded or any(
            rank.signaled_by_us for rank in self._ranks.reports()
        ):
            self.guard.keep_overwritten(tick)
            if self.watch and self.has_suspect:
                with self._watching:
                    if self._has_stepped:
                        self.watch.note_progress()
                    self.watch.checkpoints.return_suspect(tick)
            return
        self.guard.release(tick)
        if self.watch:
            with self._watching:
                self.watch.checkpoints.replace_backup(None)


def _find_stored_matches(url: str, when: str) -> list[str]:
    """Return the newest files and folders in an object store that match ``when``, and the targets
    of those that are links.
    """
    top = "saved" if when.startswith(SAVED_PREFIX) else "work"
    pattern = PurePosixPath(top, when.removeprefix(SAVED_PREFIX))
    matches: dict[str, None] = {}
    versions = find_newest_versions(read_indexes(files_folder(url)))
    for path, version in sorted(versions.items(), key=lambda pair: pair[1].age_key, reverse=True):
        parts = (*reversed(PurePosixPath(path).parents), PurePosixPath(path))
        match = next(
            (
                str(part)
                for part in parts
                if fnmatchcase(str(part), str(pattern).replace("**/", "*"))
            ),
            None,
        )
        if match and (version.data or version.link) and len(matches) < PARENT_CHECKPOINTS:
            matches[match] = None
            if version.link:
                matches[
                    posixpath.normpath(posixpath.join(posixpath.dirname(path), version.link))
                ] = None
    return list(matches)
