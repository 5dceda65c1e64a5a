"""Verifies a checkpoint in storage: each node reads back the files that it has written."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from keepstep.snapshot.format import FileEntry
from keepstep.snapshot.tree import StateError
from workers.checkpoint.catalog import files_of, problem_of, verify
from workers.contract.agent_messages import CheckpointProblem, Unfit
from workers.contract.orders import VerifyShare
from workers.coordinator.checkpoint_commit import STALL_S
from workers.system.background import Calls

MIN_BYTES_PER_S = 10e6  # slowest accepted speed of reading back, per node
Reader = Callable[[VerifyShare], Awaitable[CheckpointProblem | None]]  # sends the order to one agent


async def read_back(url: str, readers: Sequence[Reader], calls: Calls) -> CheckpointProblem | None:
    """Verify a checkpoint in storage: each node reads back the files that it has written.

    Return None if every byte was read and is correct, else the worst problem. ``readers``: the
    lineup. Raises OSError.

    The manifest decides what must be read, so every file counts once, whatever has happened to
    the lineup since the commit. If a node does not answer, the coordinator reads its files."""
    try:
        files = await calls.make(files_of, url, limit_s=STALL_S)
    except StateError as error:
        return problem_of(error)
    shares: dict[int, list[FileEntry]] = {}
    for file in files:
        shares.setdefault(file.node % len(readers), []).append(file)
    asked = (_ask(readers[node], VerifyShare(url, tuple(share))) for node, share in shares.items())
    answers = await asyncio.gather(*asked, return_exceptions=True)
    if problems := [answer for answer in answers if isinstance(answer, CheckpointProblem)]:
        return min(problems, key=lambda problem: problem.why is not Unfit.DAMAGED)
    for share, answer in zip(shares.values(), answers, strict=True):
        if answer is not None and (problem := await calls.make(verify, url, share, limit_s=_limit_s(share))):
            return problem
    return None


async def _ask(reader: Reader, order: VerifyShare) -> CheckpointProblem | None:
    return await asyncio.wait_for(reader(order), _limit_s(order.files))


def _limit_s(files: Sequence[FileEntry]) -> float:
    return STALL_S + sum(file.bytes for file in files) / MIN_BYTES_PER_S
