"""The launcher's half of the restore test: read a checkpoint that the agent has staged, as a restart would, in a child forked for this.

It proves that this node's ranks can rebuild their state without pickle, that the state equals the saved snapshot bit for bit (if that is
still in memory), and that the random generators accept theirs. It does not prove that the script creates matching objects, because that
would run user code twice. The child has the lowest priority, and the kernel ends it when its time is over.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from keepstep.protocol.messages import CheckRestore, RestoreChecked, encode
from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.format import IncompatibleCheckpoint
from keepstep.snapshot.own_state import OwnState
from keepstep.snapshot.reader import Restored, read_snapshot, read_staged
from keepstep.snapshot.tree import StateError, flatten, is_torch


def run_restore_test(shm: Path, order: CheckRestore) -> None:
    """Give way to the ranks, then run the test in this process."""
    os.setsid()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(order.limit_s)
    with contextlib.suppress(OSError):
        os.nice(19)  # not SCHED_IDLE: if ranks use every core, the test would never end, and the next checkpoint waits for it
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs out, the kernel kills this process first
    check_staged(shm, order)


def check_staged(shm: Path, order: CheckRestore) -> None:
    """Test the staged checkpoint, free its memory, and write the result."""
    compared = not order.ranks  # a node that only serves has nothing to compare
    problem, damaged = None, False
    try:
        for rank in order.ranks:
            restored = read_staged(shm / order.staged, rank, order.world_size)
            compared = _compare(shm, rank, order.ranks, restored, order.step)
            _set_random(restored)
    except StateError as error:
        problem, damaged = str(error), not isinstance(error, IncompatibleCheckpoint)
    except OSError as error:
        problem = f"it cannot be read: {type(error).__name__}: {error}"
    except Exception as error:  # a restart would fail the same way
        problem, damaged = f"{type(error).__name__}: {error}", True
    shutil.rmtree(shm / order.staged, ignore_errors=True)
    NodeFiles(shm).restore_result().write_bytes(encode(RestoreChecked(problem, damaged, compared)))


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
    state = OwnState.from_tree(restored.own).random if isinstance(restored.own, dict) else None
    if not isinstance(state, dict) or "python" not in state:
        return
    from keepstep.frameworks.plain import set_random_state

    set_random_state(state)
    if "torch" in state and "torch" in sys.modules:
        import torch

        torch.set_rng_state(state["torch"])
