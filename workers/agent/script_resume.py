"""A script's own checkpoints: the files and folders that match ``restart.resume.when``.

``ScriptCheckpoints`` finds them, ``ScriptResume`` chooses one for a start, and ``CheckpointWatch``
notices a new one.
"""

import asyncio
import contextlib
import errno
import hashlib
import os
import posixpath
import re
import shlex
import stat
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.reasons import EventReason
from keepstep.system.nfs import revalidate
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.contract.agent_messages import ScriptCheckpointStatus
from workers.contract.group_spec import NEWEST, NUMBER, SAVED_PREFIX, ResumePolicy
from workers.contract.orders import PrepareFiles
from workers.files.mirror import files_folder, find_newest_versions, open_earlier_job, read_indexes
from workers.files.tree import (
    SCRIPT_TOPS,
    TickCallback,
    copy_file,
    make_written_test,
    move_entry,
    resolve_name,
    walk_files,
)
from workers.storage.folders import LocalFolder
from workers.system.background import run_in_thread

_NOTHING_TO_LIST = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP, errno.ENAMETOOLONG)


@dataclass(frozen=True)
class ScriptCheckpoint:
    """A file or a folder that matches the pattern."""

    path: str  # as the pattern has matched it
    root: LocalFolder  # the job's folder, or "/" for a match outside of it
    name: str  # where it lies below ``root``, after all links
    written_ns: int  # the mtime of its newest file; 0 if it came with the job's code
    number: int | None  # the last one in what the pattern's wildcards have matched

    @property
    def fingerprint(self) -> str:
        """A short hash that changes with every save."""
        return hashlib.sha256(ascii((self.name, self.written_ns)).encode()).hexdigest()[:16]


class ScriptCheckpoints:
    """The matches of the pattern ``policy.when`` for the job whose folder is ``home``.

    ``reaches_outside``: the job has our view of the machine, so it is not in a container.
    ``work``: the ranks' folder, if they run in place. All methods block, and raise OSError.
    """

    def __init__(
        self, home: Path, policy: ResumePolicy, reaches_outside: bool, work: Path | None = None
    ) -> None:
        self._home = home
        self._root = LocalFolder(home, home)
        self._when = policy.when
        self._needs_number = policy.takes(NUMBER)
        self._reaches_outside = reaches_outside
        self._base = (
            home / "saved" if policy.when.startswith(SAVED_PREFIX) else work or home / "work"
        )

    def format_path(self, checkpoint: ScriptCheckpoint) -> str:
        """Return the path that replaces ``{newest}`` in the script's arguments."""
        if self._when.startswith(SAVED_PREFIX):
            return str(self._base / checkpoint.path)
        return checkpoint.path

    def list_newest_first(self, tick: TickCallback) -> list[ScriptCheckpoint]:
        """Return the matches that hold data, by time, and then by the numbers in their names."""
        pattern = Path(self._when.removeprefix(SAVED_PREFIX))
        by_name = {}  # a link and its target are one checkpoint
        # An absolute pattern begins with the part "/", which replaces the base.
        for match in _expand_pattern(self._base, pattern.parts):
            tick()
            path = str(match if pattern.anchor else match.relative_to(self._base))
            if checkpoint := self._read_match(path):
                by_name[checkpoint.name] = checkpoint
        return sorted(by_name.values(), key=_age_key, reverse=True)

    def _read_match(self, path: str) -> ScriptCheckpoint | None:
        """Return the checkpoint at ``path``; None if it is empty or out of the job's reach.

        If the script takes a number, a name without one, such as "model_final.pt", is None too.
        """
        number = _find_number(path, str(Path(self._when.removeprefix(SAVED_PREFIX))))
        if number is None and self._needs_number:
            return None
        real = Path(os.path.realpath(self._base / path))
        name = resolve_name(self._home, real)
        home = self._home.resolve()
        is_outside = not (real.is_relative_to(home) or home.is_relative_to(real))
        if name is not None and name not in SCRIPT_TOPS:
            root = self._root
        elif self._reaches_outside and is_outside:
            root, name = LocalFolder(Path("/")), str(real).lstrip("/")
        else:
            return None
        files = [info for _, info in walk_files(root, name) if stat.S_ISREG(info.st_mode)]
        if not any(info.st_size for info in files):
            return None
        if root is self._root:
            files = list(filter(make_written_test(root), files))
        written_ns = max((info.st_mtime_ns for info in files), default=0)
        return ScriptCheckpoint(path, root, name, written_ns, number)

    def copy_in(self, checkpoint: ScriptCheckpoint, tick: TickCallback) -> bool:
        """Copy another job's checkpoint to the same path in this job, with its times.

        Return False if that path leads out of this job's folder.
        """
        name = resolve_name(self._home, self._base / checkpoint.path)
        if name is None:
            return False
        # No pattern matches this name, so an interrupted copy never counts as a checkpoint.
        temporary = f".incoming-{uuid.uuid4().hex}"
        try:
            self._copy_files(checkpoint, temporary, tick)
            move_entry(self._root, temporary, name)  # the job's code may have an older one
        finally:
            self._root.child(temporary).remove_all()
        return True

    def _copy_files(self, checkpoint: ScriptCheckpoint, target: str, tick: TickCallback) -> None:
        for file, info in walk_files(checkpoint.root, checkpoint.name):
            if stat.S_ISREG(info.st_mode):
                name = target + file.removeprefix(checkpoint.name)
                copy_file(checkpoint.root, file, info, self._root, name, tick)


def _expand_pattern(folder: Path, parts: tuple[str, ...]) -> Iterator[Path]:
    """Yield the paths below ``folder`` that match a pattern's parts. Some may not exist.

    Raises OSError. ``Path.glob`` would find nothing in an outage, and the script would start over.
    """
    if not parts:
        yield folder
        return
    part, rest = parts[0], parts[1:]
    if not re.search(r"[*?[]", part):
        yield from _expand_pattern(revalidate(folder / part), rest)
        return
    try:
        entries = list(os.scandir(folder))
    except OSError as error:
        if error.errno not in _NOTHING_TO_LIST:
            raise
        return
    if part == "**":
        yield from _expand_pattern(folder, rest)
    for entry in entries:
        # As in a shell, a wildcard must not match a name that begins with a dot.
        if entry.name.startswith(".") and not part.startswith("."):
            continue
        if part != "**" and fnmatchcase(entry.name, part):
            yield from _expand_pattern(folder / entry.name, rest)
        elif part == "**" and entry.is_dir(follow_symlinks=False):
            yield from _expand_pattern(folder / entry.name, parts)


def _find_number(path: str, pattern: str) -> int | None:
    """Return 60 for "v2/state_0060_rank0.pt" and "v2/state_*_rank0.pt"."""
    literals = re.split(r"\*\*/|[*?]|\[.*?\]", pattern)
    varying = path.removeprefix(literals[0]).removesuffix(literals[-1])
    numbers = re.findall(r"[0-9]{1,18}", varying)
    return int(numbers[-1]) if numbers else None


def _age_key(checkpoint: ScriptCheckpoint) -> tuple[int, list[int], str]:
    numbers = [int(digits) for digits in re.findall(r"\d+", checkpoint.name)]
    return checkpoint.written_ns, numbers, checkpoint.name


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
        return ScriptCheckpoints(
            home, self._policy, not self._context.spec.in_container, self._context.user_folder
        )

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
        with open_earlier_job(
            parent_url, self._context.tmp, lambda text: self._report(text, EventReason.NOTICE)
        ) as (home, mirror):
            if mirror:
                mirror.pull(tick, _find_stored_matches(parent_url, self._policy.when))
            for match in self._open_checkpoints(home).list_newest_first(tick)[:INHERITED]:
                if match.written_ns and self._checkpoints.copy_in(match, tick):
                    self._report(
                        f"KeepStep copied {match.path} from {parent_url.rpartition('/')[2]}",
                        EventReason.NOTICE,
                    )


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


# A checkpoint is complete if it stays unchanged for a pause. Long starts suggest large, slow saves.
PAUSE_SHARE = 0.05  # of the time since the launch
SHORTEST_PAUSE_S = 0.2
LONGEST_PAUSE_S = 30.0
LATER_STEPS = 3  # after the checkpoint, so that a restart repeats an update
MOST_LATER_STEPS = 30  # for a script that saves again before LATER_STEPS have passed


class CheckpointWatch:
    """Watches the checkpoints of the running generation, on the node of rank 0."""

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        self._context = context
        self._ranks = ranks

    async def wait_for_checkpoint(self) -> int | None:
        """Wait until the script has trained, saved a whole checkpoint, and trained on.

        Without visible steps, only a second checkpoint shows that. Return the lowest number in the
        names of the new ones, or None if they have none.
        """
        started_at = time.monotonic()
        untrained = await self._list_matches()
        has_stepped = False
        step_by_checkpoint: dict[str, int] = {}  # when we first saw it
        whole: set[str] = set()
        numbers: set[int | None] = set()
        while True:
            # Look often once there is a checkpoint, or the kill may come right after the next one.
            is_near = has_stepped and step_by_checkpoint
            pause_s = 0.0 if is_near else PAUSE_SHARE * (time.monotonic() - started_at)
            await asyncio.sleep(min(max(SHORTEST_PAUSE_S, pause_s), LONGEST_PAUSE_S))
            matches = await self._list_matches()
            step = self._read_step()
            if step and not has_stepped:  # these may hold the state from before the first step
                untrained |= matches
                has_stepped = True
                numbers.clear()
            by_trainer = self._list_trainer_checkpoints()  # marked when they are whole
            new = (matches.keys() - untrained.keys()) | by_trainer
            numbers |= {matches.get(key) for key in new}
            unchanged = new & step_by_checkpoint.keys()
            whole |= unchanged
            ages = [step - step_by_checkpoint.get(key, step) for key in new] or [0]
            is_followed = min(ages) >= LATER_STEPS or max(ages) >= MOST_LATER_STEPS
            if is_followed or (not step and (by_trainer or len(whole) > 1)):
                return min((number for number in numbers if number is not None), default=None)
            step_by_checkpoint = {key: step_by_checkpoint.get(key, step) for key in new}

    async def _list_matches(self) -> dict[str, int | None]:
        """Return the numbers of what matches ``restart.resume.when``, by fingerprint."""
        spec = self._context.spec
        if spec.restart.resume is None:
            return {}
        checkpoints = ScriptCheckpoints(
            self._context.home,
            spec.restart.resume,
            not spec.in_container,
            self._context.user_folder,
        )
        with contextlib.suppress(OSError):  # the script has just deleted one, or storage fails
            matches = await run_in_thread(checkpoints.list_newest_first, lambda: None)
            return {match.fingerprint: match.number for match in matches}
        return {}

    def _list_trainer_checkpoints(self) -> set[str]:
        mark = NodeFiles(self._context.shm).trainer_checkpoint(self._ranks.generation)
        return {mark.name} if os.path.lexists(mark) else set()

    def _read_step(self) -> int:
        with contextlib.suppress(OSError, ValueError):  # a page is being replaced
            self._ranks.read_status_pages()
        return max((report.step or 0 for report in self._ranks.reports()), default=0)
