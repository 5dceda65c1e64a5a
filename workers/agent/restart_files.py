"""What an agent does with the script's own files around one generation: it chooses the checkpoint, and guards against overwrites."""

from __future__ import annotations

import contextlib
import posixpath
import shlex
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

from keepstep.reasons import EventReason
from workers.agent.ranks import Ranks
from workers.checkpoint.storage import local_path
from workers.contract.group_spec import SAVED_PREFIX, ResumePolicy
from workers.contract.orders import PrepareFiles
from workers.files.index import files_folder, newest, read_indexes
from workers.files.mirror import Mirror, Writing
from workers.files.overwrites import OverwriteGuard, Say, find_named_places
from workers.files.own_checkpoints import CheckpointWatch, OwnCheckpoints
from workers.files.script_files import BACKUP, OUTSIDE, ScriptFiles
from workers.files.tree import Tick, is_below

RECOVERY_S = 5.0  # large copies leave the disk and the CPU to a recovery for at most this long
PARENT_CHECKPOINTS = 3  # a retry downloads this many, because the newest may be torn


class RestartFiles:
    """All methods block, and raise the errors of disk and storage."""

    def __init__(self, ranks: Ranks, order: PrepareFiles, say: Say) -> None:
        self._ranks, self._spec, self._say = ranks, ranks.spec, say
        self.order = order
        self._files = ScriptFiles(ranks.logs, reaches_outside=not ranks.spec.in_container)
        self.guard = OverwriteGuard(self._files, order.generation, ranks.spec.restart.keep_gb, say)
        self.watch: CheckpointWatch | None = None
        self.arguments: tuple[str, ...] = ()
        self._watching = threading.Lock()

    def choose_checkpoint(self, resume: ResumePolicy, find_parent_url: Callable[[], str | None], tick: Tick) -> None:
        """Set ``arguments``."""
        own = OwnCheckpoints(self._files, resume.when, self._say)
        if not own.record.has_started and (parent_url := find_parent_url()):
            self._inherit(own, parent_url, tick)
        choice = own.prepare(self.order.generation, self.order.rejected, tick)
        sees_all = len(self._spec.nodes) == 1 or local_path(self._spec.storage_url) is not None or resume.when.startswith("/")
        self.watch = CheckpointWatch(own, choice, self._spec.restart.keep_gb, sees_all)
        if choice.checkpoint is None:
            text = f"starts without restart.resume.args, because no whole checkpoint matches {resume.when}"
        else:
            self.arguments = tuple(word.replace("{newest}", own.format_path(choice.checkpoint)) for word in resume.args)
            text = f"starts from the script's checkpoint {choice.checkpoint.path}, with {shlex.join(self.arguments) or 'the same command'}"
        self._say(f"generation {self.order.generation} {text}", EventReason.RESTORING)

    def _inherit(self, own: OwnCheckpoints, parent_url: str, tick: Tick) -> None:
        with self._open_parent(parent_url, own.when, tick) as home:
            parent = OwnCheckpoints(ScriptFiles(home, reaches_outside=not self._spec.in_container), own.when, self._say)
            if copied := own.inherit(parent, tick):
                self._say(f"KeepStep copied {copied.path} from {parent_url.rpartition('/')[2]}", EventReason.RESTORING)

    @contextlib.contextmanager
    def _open_parent(self, url: str, when: str, tick: Tick) -> Iterator[Path]:
        if home := local_path(url):
            yield home
            return
        with tempfile.TemporaryDirectory(dir=self._ranks.tmp) as folder:
            mirror = Mirror(Path(folder), url, lambda text: self._say(text, EventReason.RECORD_INCOMPLETE))
            mirror.pull(tick, [BACKUP, *_find_stored_matches(url, when)])
            yield Path(folder)

    def hold(self, let_ranks_start: Callable[[], object], tick: Tick) -> None:
        """Copy the files that this generation may overwrite. Ranks that have a state from KeepStep need not wait for large ones."""
        deadline = time.monotonic() + RECOVERY_S

        def yield_to_recovery() -> None:
            let_ranks_start()
            while time.monotonic() < deadline and not (self._ranks.generation == self.order.generation and self._ranks.all_training):
                tick()
                time.sleep(0.05)

        if self.order.has_state:
            self.guard.hold((), tick, yield_to_recovery)
            return
        places = set(find_named_places(self._files, (*self._spec.command[1:], *self._ranks.job_variables.values())))
        if self.watch:
            places.update(one.name for one in self.watch.checkpoints.list_all(tick) if is_below(one.name, OUTSIDE))
        self.guard.hold(places, tick)

    def follow_saves(self, writing: Writing, tick: Tick) -> None:
        assert self.watch is not None
        if any(rank.first_step_at for rank in self._ranks.reports()):
            self.watch.doubtful = None
        with self._watching:
            self.watch.look(time.monotonic(), writing, tick)

    def finish(self, tick: Tick) -> None:
        """Keep what the ranks have overwritten. If the script has run to its end, remove all other copies."""
        if not self._ranks.all_succeeded or any(rank.signaled_by_us for rank in self._ranks.reports()):
            self.guard.keep_overwritten(tick)
            return
        self.guard.release(tick)
        if self.watch:
            with self._watching:
                self.watch.checkpoints.replace_backup(None)


def _find_stored_matches(url: str, when: str) -> list[str]:
    """Return the newest files and folders in an object store that match ``when``, and the targets of those that are links."""
    top = "saved" if when.startswith(SAVED_PREFIX) else "work"
    pattern = PurePosixPath(top, when.removeprefix(SAVED_PREFIX))
    matches: dict[str, None] = {}
    versions = newest(read_indexes(files_folder(url)))
    for path, version in sorted(versions.items(), key=lambda pair: pair[1].age_key, reverse=True):
        parts = (*reversed(PurePosixPath(path).parents), PurePosixPath(path))
        match = next((str(part) for part in parts if fnmatchcase(str(part), str(pattern).replace("**/", "*"))), None)
        if match and (version.data or version.link) and len(matches) < PARENT_CHECKPOINTS:
            matches[match] = None
            if version.link:
                matches[posixpath.normpath(posixpath.join(posixpath.dirname(path), version.link))] = None
    return list(matches)
