"""The restore test: read a checkpoint back on its node, as a restart would, in a child process forked for this purpose.

It proves that storage returns the data, that it fits into shared memory, that this node's ranks can rebuild their state without pickle,
that the state equals the saved snapshot bit for bit (if that is still in memory), and that the random generators accept theirs. It does not
prove that the script creates matching objects, because that would run user code twice.

The test never runs in a rank. It has the lowest priority, the kernel ends it after TIMEOUT_S, and it leaves only its result in shared
memory.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from keepstep.snapshot.reader import Restored, read_snapshot, read_staged
from keepstep.snapshot.room import free_bytes
from keepstep.snapshot.tree import StateError, flatten, is_torch
from workers.checkpoint.catalog import files_of, problem_of, stage, unstage
from workers.contract.agent_messages import CheckpointProblem, RestoreTestResult, Unfit

RESULT_FILE = "trial.json"
STAGED = "trial"
TIMEOUT_S = 300
MIN_FREE_FACTOR = 2  # times the checkpoint's size must be free, so that the test takes no room from snapshots


def read_result(path: Path) -> RestoreTestResult | None:
    try:
        return RestoreTestResult(**json.loads(path.read_text()))
    except (OSError, ValueError, TypeError):
        return None


def clear(shm: Path) -> None:
    """Remove what an interrupted test left in shared memory."""
    for left in (shm / STAGED, *shm.glob(f".{STAGED}.*")):
        shutil.rmtree(left, ignore_errors=True)


def run_restore_test(config: dict[str, Any], order: dict[str, Any]) -> None:
    """Run the test in this process and write its result."""
    os.setsid()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(TIMEOUT_S)
    with contextlib.suppress(OSError):
        os.nice(19)  # not SCHED_IDLE: if ranks use every core, the test would never end, and the next checkpoint waits for it
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs out, the kernel kills this process first
    shm = Path(config["shm"])
    result = try_restore(shm, order["url"], order["step"], order["ranks"], order["world_size"])
    fresh = shm / f".{RESULT_FILE}"
    fresh.write_text(json.dumps(asdict(result)))
    os.replace(fresh, shm / RESULT_FILE)


def try_restore(shm: Path, url: str, step: int, ranks: Sequence[int], world_size: int) -> RestoreTestResult:
    """Test a checkpoint for the ``ranks`` of this node. Never raises."""
    begun = time.monotonic()
    compared = not ranks  # a node that only serves has nothing to compare
    problem: CheckpointProblem | None = None
    try:
        skipped = _no_room(shm, url)
        if skipped is not None:
            return RestoreTestResult(time.monotonic() - begun, skipped=skipped)
        problem = stage(url, shm, STAGED, ranks, world_size)
        if problem is not None and problem.why is Unfit.NO_ROOM:
            return RestoreTestResult(time.monotonic() - begun, skipped=problem.text)
        if problem is None:
            for rank in ranks:
                restored = read_staged(shm / STAGED, rank, world_size)
                compared = _compare(shm, rank, ranks, restored, step)
                _set_random(restored)
    except (StateError, OSError) as error:
        problem = problem_of(error)
    except Exception as error:  # a restart would fail the same way
        problem = CheckpointProblem(Unfit.DAMAGED, f"{type(error).__name__}: {error}")
    finally:
        unstage(shm, STAGED)
    if problem is None:
        return RestoreTestResult(time.monotonic() - begun, compared=compared)
    return RestoreTestResult(time.monotonic() - begun, problem.text, damaged=problem.why is Unfit.DAMAGED, compared=compared)


def _no_room(shm: Path, url: str) -> str | None:
    needed, free = MIN_FREE_FACTOR * sum(file.bytes for file in files_of(url)), free_bytes(shm)
    if needed > free:
        return f"the restore test needs {needed} free bytes in {shm}, but only {free} are free"
    return None


def _compare(shm: Path, rank: int, ranks: Sequence[int], restored: Restored, step: int) -> bool:
    """Compare the restored state with the snapshot. Returns False if the snapshot is gone. Raises StateError if they differ."""
    try:
        saved = read_snapshot(shm, rank, ranks, step)
    except StateError:
        return False
    for name in ("shared", "own"):
        difference = first_difference(getattr(saved, name), getattr(restored, name), name)
        if difference is not None:
            raise StateError(f"rank {rank}: {difference} differs from the snapshot of step {step}")
    return True


def first_difference(one: Any, other: Any, root: str) -> str | None:
    """Return the path of the first leaf where two trees differ in a bit or a type; None if they are equal."""
    (shape, leaves), (other_shape, other_leaves) = flatten(one, root), flatten(other, root)
    for (path, leaf), (other_path, other_leaf) in zip(leaves, other_leaves, strict=False):
        if path != other_path or type(leaf) is not type(other_leaf) or _bytes(leaf) != _bytes(other_leaf):
            return path
    return root if shape != other_shape or len(leaves) != len(other_leaves) else None


def _bytes(leaf: Any) -> tuple[str, tuple[int, ...], bytes]:
    if is_torch(leaf):
        import torch

        return str(leaf.dtype), tuple(leaf.shape), leaf.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    return str(leaf.dtype), tuple(leaf.shape), leaf.tobytes()


def _set_random(restored: Restored) -> None:
    """Load the random states into this process, which ends with the test."""
    state = restored.own.get("random") if isinstance(restored.own, dict) else None
    if not isinstance(state, dict) or "python" not in state:
        return
    from keepstep.frameworks.plain import set_random_state

    set_random_state(state)
    if "torch" in state and "torch" in sys.modules:
        import torch

        torch.set_rng_state(state["torch"])
