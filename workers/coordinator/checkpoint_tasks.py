"""Runs the tasks of ``workers.policy.checkpoints.checkpointing``.

Every task ends with a result.

``_calls.make`` runs a blocking call to storage in a thread, with a time limit. A drill is a fault
that is injected on purpose.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Sequence

from keepstep.snapshot.formats.checkpoint_format import FileEntry
from keepstep.state.tree import StateError
from workers.checkpoint.catalog import (
    classify_read_error,
    list_array_files,
    list_checkpoints,
    remove_checkpoint,
)
from workers.checkpoint.damage import corrupt_byte
from workers.checkpoint.frozen_files import remove_unneeded
from workers.contract.agent_messages import CheckpointProblem, RestoreRejection
from workers.contract.group_spec import GroupSpec
from workers.contract.orders import (
    ReadArrayDigests,
    VerifyShare,
)
from workers.coordinator.checkpoint_commit import CheckpointCommitter, OrderBroadcaster
from workers.coordinator.checkpoint_listing import to_catalog_entries
from workers.policy.integrity.replicas import name_arrays
from workers.policy.model.checkpoint_actions import (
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
from workers.storage.folders import STALL_S
from workers.system.background import BoundedExecutor, wait_unless_stalled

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
