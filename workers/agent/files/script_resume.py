"""Chooses the script's own checkpoint for a start, as ``restart.resume`` describes it."""

from __future__ import annotations

import contextlib
import posixpath
import shlex
import tempfile
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

from keepstep.protocol.reasons import EventReason
from workers.agent.node_context import NodeContext
from workers.contract.agent_messages import ScriptCheckpointStatus
from workers.contract.group_spec import NEWEST, NUMBER, SAVED_PREFIX, ResumePolicy
from workers.contract.orders import PrepareFiles
from workers.files.index import files_folder, find_newest_versions, read_indexes
from workers.files.mirror import FileMirror
from workers.files.script_checkpoints import ScriptCheckpoints
from workers.files.tree import TickCallback
from workers.storage.folders import local_path

INHERITED = 2  # a retry copies this many checkpoints, because the newest may be half-written


class ScriptResume:
    """The choice of the script's checkpoint for one generation.

    All methods block, and raise the errors of disk and storage. ``say`` records an event.
    """

    def __init__(
        self,
        context: NodeContext,
        policy: ResumePolicy,
        order: PrepareFiles,
        say: Callable[[str, EventReason], None],
    ) -> None:
        self._context = context
        self._policy = policy
        self._report = say
        self._checkpoints = self._open_checkpoints(context.home)
        self.order = order
        self.arguments: tuple[str, ...] = ()
        self.status = ScriptCheckpointStatus()

    def _open_checkpoints(self, home: Path) -> ScriptCheckpoints:
        return ScriptCheckpoints(home, self._policy, not self._context.spec.in_container)

    def choose(self, find_parent_url: Callable[[], str | None], tick: TickCallback) -> None:
        """Set ``arguments`` for the newest checkpoint on which the script has not failed."""
        if not self.order.uses_own_checkpoint:
            self._report_start(
                "without restart.resume.args, because each of its trainings so far has had "
                "snapshots"
            )
            return
        matches = self._checkpoints.list_newest_first(tick)
        # A retry begins with the checkpoints of the job that it retries, its parent.
        if not any(match.written_ns for match in matches) and (parent_url := find_parent_url()):
            self._inherit_checkpoints(parent_url, tick)
            matches = self._checkpoints.list_newest_first(tick)
        if not matches:
            self._report_start(
                f"without restart.resume.args, because no checkpoint matches {self._policy.when}"
            )
            return
        usable = [match for match in matches if match.fingerprint not in self.order.rejected]
        chosen = (usable or matches)[0]  # an error alone never makes a job start over
        path = self._checkpoints.format_path(chosen)
        self.arguments = tuple(
            word.replace(NUMBER, str(chosen.number)).replace(NEWEST, path)
            for word in self._policy.args
        )
        # Without a placeholder, the script finds its checkpoint itself, so we cannot offer another.
        takes_checkpoint = self._policy.takes(NEWEST) or self._policy.takes(NUMBER)
        has_older = takes_checkpoint and chosen is matches[0] and len(usable) > 1
        fingerprint = chosen.fingerprint if has_older else None
        self.status = ScriptCheckpointStatus(chosen.path, fingerprint, chosen.number)
        text = (
            f"from the script's checkpoint {chosen.path}, "
            f"with {shlex.join(self.arguments) or 'the same command'}"
        )
        if chosen is not matches[0]:
            text += f", because the script failed on {matches[0].path}"
        if self.order.has_state:  # the ranks also restore a state from KeepStep
            text += (
                ". A training with snapshots gets its state from KeepStep, "
                "so don't load that checkpoint after `run.restore`"
            )
        self._report_start(text)

    def _report_start(self, how: str) -> None:
        self._report(f"the script starts {how}", EventReason.NOTICE)

    def _inherit_checkpoints(self, parent_url: str, tick: TickCallback) -> None:
        """Copy the newest checkpoints that the job which this one retries has written."""
        with self._open_parent_folder(parent_url, tick) as home:
            for match in self._open_checkpoints(home).list_newest_first(tick)[:INHERITED]:
                if match.written_ns and self._checkpoints.copy_in(match, tick):
                    self._report(
                        f"KeepStep copied {match.path} from {parent_url.rpartition('/')[2]}",
                        EventReason.NOTICE,
                    )

    @contextlib.contextmanager
    def _open_parent_folder(self, url: str, tick: TickCallback) -> Iterator[Path]:
        """Yield a local folder with the checkpoints of the job that this one retries.

        From an object store, we download the newest matches into a temporary folder.
        """
        home = local_path(url)
        if home:
            yield home
            return
        with tempfile.TemporaryDirectory(dir=self._context.tmp) as folder:
            mirror = FileMirror(
                Path(folder), url, lambda text: self._report(text, EventReason.NOTICE)
            )
            mirror.pull(tick, _find_stored_matches(url, self._policy.when))
            yield Path(folder)


def _find_stored_matches(url: str, when: str) -> list[str]:
    """Return the newest files and folders in an object store that match the pattern ``when``.

    For a link, the result also has its target, so it may need one entry more than INHERITED.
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
        if match and not is_deleted and len(matches) <= INHERITED:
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
