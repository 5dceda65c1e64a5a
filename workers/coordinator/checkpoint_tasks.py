"""Runs the tasks of ``workers.policy.checkpointing``. Every task ends with a result.

A save has two phases: every agent writes its node's share, then the coordinator writes the
manifest. It commits only if all shares are written and its generation is still current. After
STALL_S without progress, the write is abandoned, and its files are removed once storage responds.

Calls to storage run in threads, with a time limit. After a timeout, the thread may still run.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from ray.exceptions import RayActorError

from keepstep.snapshot.checkpoint_format import FileEntry, NodeShare
from keepstep.state.tree import StateError
from workers.checkpoint.catalog import (
    classify_read_error,
    discard_failed_write,
    find_committed_checkpoint,
    list_array_files,
    list_checkpoints,
    remove_checkpoint,
)
from workers.checkpoint.damage import corrupt_byte
from workers.checkpoint.frozen_files import remove_unneeded
from workers.checkpoint.pinned_snapshots import UnusableSnapshot
from workers.checkpoint.writer import IncompleteWrite, WriteAbandonedError, commit_checkpoint
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.contract.group_spec import GroupSpec
from workers.contract.messages import CheckpointRecord
from workers.contract.orders import (
    AbandonShare,
    AgentOrder,
    ReadArrayDigests,
    VerifyShare,
    WriteShare,
)
from workers.coordinator.checkpoint_listing import to_catalog_entries
from workers.policy.integrity.replicas import name_arrays
from workers.policy.model.actions import (
    CheckpointSaved,
    CheckpointsPruned,
    CheckpointTask,
    CheckpointVerified,
    DifferenceNamed,
    NameDifference,
    PruneCheckpoints,
    SaveCheckpoint,
    TaskFailed,
    TaskResult,
    VerifyCheckpoint,
)
from workers.storage.folders import STALL_S, StorageFull, local_path
from workers.storage.records import (
    Fenced,
    FolderOwner,
    NotMounted,
    claim_ownership,
    require_mounted,
)
from workers.system.background import BoundedExecutor, wait_unless_stalled

PROGRESS_CHECK_S = 0.5  # interval of progress checks
ABANDON_S = 5.0
DISCARD_S = 10.0


class OrderBroadcaster(Protocol):
    """Sends an order to the agents of the active nodes, and returns their answers by node."""

    def __call__[Response](
        self, order: AgentOrder[Response], /, *, without: Collection[int] = ()
    ) -> Awaitable[Mapping[int, Response]]: ...


class _AgentSilentError(Exception):
    """A write has stalled because of an agent, not because of storage."""


class _PendingCommit:
    """A commit that may still finish after it was abandoned."""

    def __init__(self, is_generation_current: Callable[[], bool]) -> None:
        self._is_generation_current = is_generation_current
        self.given_up = False
        self.record: CheckpointRecord | None = None

    def run(self, *arguments: Any) -> CheckpointRecord:
        """Call ``commit_checkpoint`` with these arguments, and keep its record.

        It writes no manifest if the generation has ended or the save was given up by then.
        """
        self.record = commit_checkpoint(
            *arguments, wanted=lambda: self._is_generation_current() and not self.given_up
        )
        return self.record


@dataclass
class CheckpointCommitter:
    """Saves checkpoints, and cleans up after failed writes.

    ``idle_s`` returns how long no agent has made progress.
    """

    spec: GroupSpec
    broadcast: OrderBroadcaster
    idle_s: Callable[[], float]
    report: Callable[[TaskResult], None]
    now: Callable[[], float]
    storage_calls: BoundedExecutor = field(default_factory=BoundedExecutor)  # to storage
    committing_generation: int | None = None  # the generation that may commit
    _cleanup_task: asyncio.Task[None] | None = None  # after the newest abandoned write

    async def save(self, task: SaveCheckpoint) -> None:
        """Save a checkpoint, and report its success or failure.

        If storage still commits it after a timeout, a late success follows the failure.
        """
        commit = _PendingCommit(lambda: self.committing_generation == task.generation)
        try:
            self.report(CheckpointSaved(await self._write_and_commit(task, commit)))
        except Exception as error:
            # A thread that still hangs in the commit must not write the manifest later.
            commit.given_up = True
            cause = getattr(error, "cause", None) or error  # Ray wraps the error of an agent
            self.report(self._classify_failure(task, cause))
            # If an earlier cleanup still runs, this save has waited for it and written nothing.
            if self._cleanup_task is None or self._cleanup_task.done():
                self._cleanup_task = asyncio.create_task(self._clean_up_failed_write(task, commit))
            # Give the cleanup a moment. If storage hangs, it goes on in the background.
            await asyncio.wait({self._cleanup_task}, timeout=DISCARD_S)

    async def _write_and_commit(
        self, task: SaveCheckpoint, commit: _PendingCommit
    ) -> CheckpointRecord:
        """Claim the job's folder, let the nodes write their shares, then write the manifest."""
        started_at = self.now()
        spec = self.spec
        # The cleanup of a failed write may remove the folder that this save writes, so wait for it.
        if self._cleanup_task is not None:
            await asyncio.wait_for(asyncio.shield(self._cleanup_task), STALL_S)
        # Earlier calls to storage may still run after their timeout.
        await asyncio.wait_for(self.storage_calls.wait_for_hanging_calls(), STALL_S)
        await self.require_mounted()
        # The claim keeps earlier attempts and generations from committing.
        owner = FolderOwner(spec.job_id, spec.attempt, task.generation)
        await self.storage_calls.make(claim_ownership, spec.storage_url, owner, limit_s=STALL_S)
        # The previous coordinator may have committed this checkpoint without reporting it. Then we
        # need not write it again.
        record = await self.storage_calls.make(
            find_committed_checkpoint,
            spec.storage_url,
            spec.job_id,
            task.step,
            spec.attempt,
            task.generation,
            limit_s=STALL_S,
        )
        if record is not None:
            return record
        # The shares may take long, so check again afterward that the storage is still mounted.
        shares = await self._write_shares(task)
        await self.require_mounted()
        return await self.storage_calls.make(
            commit.run,
            spec.storage_url,
            spec.job_id,
            spec.attempt,
            task.generation,
            task.step,
            spec.world_size,
            shares,
            started_at,
            self.now(),
            limit_s=STALL_S,
        )

    async def require_mounted(self) -> None:
        """Check that the job's folder is there. Raises NotMounted, OSError."""
        await self.storage_calls.make(
            require_mounted, self.spec.storage_url, self.spec.owns_folder, limit_s=STALL_S
        )

    def _classify_failure(self, task: SaveCheckpoint, error: BaseException) -> TaskFailed:
        """Turn the error of a save into a result that tells the policy what is to blame.

        ``storage_away``: storage has failed. ``unusable``: this step's snapshot is damaged or gone.
        ``unwanted``: the generation ended before the commit, so storage is not to blame.
        """
        if isinstance(error, TimeoutError):
            return TaskFailed(task, str(error) or self._describe_stall(), storage_away=True)
        if isinstance(error, UnusableSnapshot):
            return TaskFailed(task, str(error), unusable=True)
        if isinstance(error, RayActorError | _AgentSilentError):
            what = "stopped responding" if isinstance(error, _AgentSilentError) else "died"
            return TaskFailed(
                task, f"KeepStep's process on a node {what} during the write", agent_died=True
            )
        url = self.spec.storage_url
        return TaskFailed(
            task,
            _describe_write_error(error, url),
            unwanted=isinstance(error, WriteAbandonedError),
            storage_away=_is_from_storage(error, url),
            storage_full=isinstance(error, StorageFull),
            fenced=isinstance(error, Fenced),
        )

    async def _clean_up_failed_write(self, task: SaveCheckpoint, commit: _PendingCommit) -> None:
        """Remove the files of an abandoned write once no thread uses them.

        If its commit has succeeded after all, report that instead.
        """
        await self.storage_calls.wait_for_hanging_calls()
        if commit.record is not None:
            self.report(CheckpointSaved(commit.record, late=True))
            return
        with contextlib.suppress(Exception):
            await self.storage_calls.make(
                discard_failed_write,
                self.spec.storage_url,
                task.step,
                self.spec.attempt,
                task.generation,
                limit_s=STALL_S,
            )

    async def _write_shares(self, task: SaveCheckpoint) -> list[NodeShare]:
        """Let all nodes write their shares.

        After STALL_S without progress, abandon them and raise TimeoutError or _AgentSilentError.
        """
        # The nodes in ``task.absent`` get no order. ``task.repairs`` says which other node writes
        # the share of an absent one, and which snapshots a writer must fetch first.
        order = WriteShare(task.step, task.generation, task.repairs)
        writes = asyncio.ensure_future(self.broadcast(order, without=task.absent))
        began_at = time.monotonic()
        while not writes.done():
            await asyncio.wait({writes}, timeout=PROGRESS_CHECK_S)
            # The generation has failed meanwhile, so it may no longer commit.
            if self.committing_generation != task.generation:
                await self._abandon(task, writes)
                raise WriteAbandonedError(f"generation {task.generation} ended before the commit")
            if not writes.done() and min(self.idle_s(), time.monotonic() - began_at) > STALL_S:
                all_agents_respond = await self._abandon(task, writes)
                if not all_agents_respond:
                    raise _AgentSilentError
                raise TimeoutError(self._describe_stall())
        return [share for shares in writes.result().values() for share in shares]

    async def _abandon(self, task: SaveCheckpoint, writes: asyncio.Future[Any]) -> bool:
        """Tell the agents to abandon the write, and return whether all have confirmed that.

        They confirm even if storage hangs, so False means that an agent is silent.
        """
        writes.cancel()
        with contextlib.suppress(Exception):
            await asyncio.wait_for(
                self.broadcast(AbandonShare(task.step), without=task.absent), ABANDON_S
            )
            return True
        return False

    def _describe_stall(self) -> str:
        return (
            f"{self.spec.storage_url} accepted no data for {STALL_S:.0f} s, "
            "so this checkpoint was abandoned. The previous checkpoint is intact. "
            "Check the storage; KeepStep retries when it responds"
        )


def _is_from_storage(error: BaseException, storage_url: str) -> bool:
    """Return whether storage has caused a write to fail.

    The write is its own probe, because a small one would fit where a checkpoint does not.
    Clients of object stores raise any type.
    """
    if isinstance(error, StateError):
        return isinstance(error, StorageFull | IncompleteWrite)
    return isinstance(error, OSError) or local_path(storage_url) is None


def _describe_write_error(error: BaseException, storage_url: str) -> str:
    """Describe a failed write: path, cause and remedy."""
    # KeepStep's own errors have these types, and their messages need no addition.
    if isinstance(error, StateError | RuntimeError | NotMounted):
        return str(error)
    if isinstance(error, OSError) and error.strerror:
        path = error.filename or storage_url
        return (
            f"{path} cannot be written: {error.strerror}. Check its permissions and free space. "
            "The previous checkpoint is intact"
        )
    return f"{storage_url}: {type(error).__name__}: {error}"


# Sends the order to one agent.
ShareVerifier = Callable[[VerifyShare], Awaitable[CheckpointProblem | None]]


NAME_DIFFERENCE_S = 10.0
NOT_READ = CheckpointProblem(RestoreRejection.UNREADABLE, "a node could not read its files back")


class CheckpointTasks:
    """Runs checkpoint tasks, and collects their results for the next decision.

    ``call`` sends an order to all active nodes. ``each`` returns a function for each of them that
    sends an order only there. ``idle_s`` returns how long none of them has made progress.
    ``changed`` is called after each result and each task.
    """

    def __init__(
        self,
        spec: GroupSpec,
        call: OrderBroadcaster,
        each: Callable[[], Sequence[ShareVerifier]],
        idle_s: Callable[[], float],
        now: Callable[[], float],
        changed: Callable[[], None],
    ) -> None:
        self._spec = spec
        self._call = call
        self._list_node_verifiers = each
        self._changed = changed
        self.committer = CheckpointCommitter(spec, call, idle_s, self._report, now)
        self._calls = self.committer.storage_calls
        self._results: list[TaskResult] = []
        self._drilled_urls: set[str] = set()
        self.running: dict[CheckpointTask, asyncio.Task[None]] = {}

    @property
    def storage_hangs(self) -> bool:
        return self._calls.has_hanging_calls

    def results(self) -> tuple[TaskResult, ...]:
        """Return the results since the last call."""
        results = tuple(self._results)
        self._results = []
        return results

    def start(self, task: CheckpointTask) -> None:
        if task not in self.running:
            self.running[task] = asyncio.create_task(self._run(task))

    def _report(self, result: TaskResult) -> None:
        self._results.append(result)
        self._changed()

    async def _run(self, task: CheckpointTask) -> None:
        """Run a task and report its result. Any error becomes a ``TaskFailed``."""
        try:
            match task:
                case SaveCheckpoint():
                    await self.committer.save(task)
                case NameDifference():
                    self._report(await self._name_difference(task))
                case VerifyCheckpoint():
                    self._report(await self._read_back(task))
                case PruneCheckpoints(urls):
                    self._report(await self._prune(urls))
        except Exception as error:
            # A TimeoutError has no message.
            problem = str(error) or f"{self._spec.storage_url} did not respond in time"
            self._report(TaskFailed(task, problem))
        finally:
            del self.running[task]
            self._changed()

    async def _name_difference(self, task: NameDifference) -> DifferenceNamed:
        """Find the arrays in which the replicas of two ranks differ. On errors, name none."""
        # The names only improve the message. The difference is reported without them too.
        with contextlib.suppress(Exception):
            answers = await asyncio.wait_for(
                self._call(ReadArrayDigests(task.step, task.ranks)), NAME_DIFFERENCE_S
            )
            digests_by_rank = {
                rank: arrays for answer in answers.values() for rank, arrays in answer.items()
            }
            return DifferenceNamed(name_arrays(*(digests_by_rank[rank] for rank in task.ranks)))
        return DifferenceNamed("")

    async def _read_back(self, task: VerifyCheckpoint) -> CheckpointVerified:
        """Verify a checkpoint in storage. If it is intact, also list all others for retention.

        Raises OSError if it cannot be read, which says nothing about damage.
        """
        started_at = time.monotonic()
        problem = await read_back_checkpoint(
            task.url, self._list_node_verifiers(), self._calls, self.committer.idle_s
        )
        if problem is not None and problem.why is not RestoreRejection.DAMAGED:
            raise OSError(f"{task.url}: {problem}")
        seconds = time.monotonic() - started_at
        # If the storage is no longer mounted, missing files must not count as damage.
        await self.committer.require_mounted()
        damage = None if problem is None else str(problem)
        # The listing serves to remove old checkpoints, which never follows damage or a drill.
        if damage is not None or task.drilled:
            return CheckpointVerified(task, damage, seconds)
        refs = await self._calls.make(list_checkpoints, self._spec.storage_url, limit_s=STALL_S)
        return CheckpointVerified(task, damage, seconds, to_catalog_entries(refs))

    async def _prune(self, urls: tuple[str, ...]) -> CheckpointsPruned:
        """Remove checkpoints, then the frozen files that only they needed.

        Continue after errors, but stop at a timeout.

        Frozen files hold arrays that never change, and are shared by the job's checkpoints.
        """
        removed = []
        problems = []
        for url in urls:
            try:
                if await self._calls.make(remove_checkpoint, url, limit_s=STALL_S):
                    removed.append(url)
            except TimeoutError:
                problems.append(f"{url} was not removed within {STALL_S:.0f} s")
                break
            except OSError as error:
                problems.append(str(error))
        else:
            try:
                await self._calls.make(
                    remove_unneeded, self._spec.storage_url, self._spec.attempt, limit_s=STALL_S
                )
            except OSError as error:  # also a timeout
                problems.append(
                    "frozen files that no checkpoint needs were not removed: "
                    f"{str(error) or 'storage did not respond in time'}"
                )
        return CheckpointsPruned(tuple(removed), tuple(problems))

    async def corrupt_newest(self, damaged: Collection[str]) -> str:
        """Run the drill: damage the newest intact checkpoint, then read it back.

        Raises ValueError if there is none, or it is pinned.
        """
        refs = await self._calls.make(list_checkpoints, self._spec.storage_url, limit_s=STALL_S)
        damaged_urls = {*damaged, *self._drilled_urls}
        intact = [ref for ref in refs if ref.record is not None and ref.url not in damaged_urls]
        if not intact:
            raise ValueError("there is no intact checkpoint to damage. Wait for the next one")
        newest = intact[0]
        # Note it before we wait, so that a second drill chooses another checkpoint.
        self._drilled_urls.add(newest.url)
        try:
            damage = await self._calls.make(corrupt_byte, newest.url, limit_s=STALL_S)
        except Exception:
            self._drilled_urls.discard(newest.url)
            raise
        self.start(VerifyCheckpoint(newest.url, drilled=True))
        return (
            f"step {newest.step}: {damage}. The event StateUnusable follows when KeepStep notices. "
            "A restart uses the previous checkpoint"
        )


async def read_back_checkpoint(
    url: str, readers: Sequence[ShareVerifier], calls: BoundedExecutor, idle_s: Callable[[], float]
) -> CheckpointProblem | None:
    """Verify a checkpoint in storage: each node reads back the files that it has written.

    Return None if every byte was read and is correct, else the worst problem. ``readers``: the
    active nodes. ``idle_s``: how long none of them has made progress. Raises OSError.

    The manifest decides what must be read, so every file counts once, even if the active nodes
    have changed since the commit. If a node does not answer, the checkpoint stays unverified.
    """
    try:
        files = await calls.make(list_array_files, url, limit_s=STALL_S)
    except StateError as error:
        return classify_read_error(error)
    shares: dict[int, list[FileEntry]] = {}
    for file in files:
        # The job may have fewer nodes now than when it wrote the file.
        shares.setdefault(file.node % len(readers), []).append(file)
    reads = (readers[node](VerifyShare(url, tuple(share))) for node, share in shares.items())
    answers = await wait_unless_stalled(
        asyncio.gather(*reads, return_exceptions=True),
        idle_s,
        STALL_S,
        f"{url} delivered no data for {STALL_S:.0f} s. Check the storage",
    )
    problems = [
        answer if isinstance(answer, CheckpointProblem) else NOT_READ
        for answer in answers
        if answer is not None
    ]
    return min(problems, key=lambda each: each.why is not RestoreRejection.DAMAGED, default=None)
