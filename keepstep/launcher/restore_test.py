"""The launcher's half of the restore test: rebuild the trees that the agent has read from a checkpoint, in a child forked for this.

It proves that the job's interpreter can rebuild the state without pickle, and that the random generators accept theirs. The agent has
compared the arrays, so empty ones of the same type stand for them. It does not prove that the script creates matching objects, because
that would run user code twice. The child has the lowest priority, and the kernel ends it when its time is over.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.protocol.messages import CheckRestore, RestoreChecked, encode
from keepstep.protocol.node_files import NodeFiles
from keepstep.snapshot.layout import specs_from_json
from keepstep.snapshot.own_state import OwnState
from keepstep.snapshot.tree import LeafSpec, StateError, materialize, unflatten


def run_restore_test(shm: Path, order: CheckRestore) -> None:
    """Give way to the ranks, then run the test in this process."""
    os.setsid()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(order.limit_s)
    with contextlib.suppress(OSError):
        os.nice(19)  # not SCHED_IDLE: if ranks use every core, the test would never end, and the next checkpoint waits for it
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # if memory runs out, the kernel kills this process first
    check_trees(shm)


def check_trees(shm: Path) -> None:
    """Test the trees that the agent has left in ``shm``, and write the result. Raises OSError."""
    files, problem = NodeFiles(shm), None
    trees = json.loads(files.restore_trees().read_bytes())
    try:
        rebuilt = [unflatten(tree["skeleton"], [_array(s, tree["arrays"]) for s in specs_from_json(tree["leaves"])]) for tree in trees]
        for own in rebuilt[1:]:  # the first is the shared tree
            _set_random(own)
    except StateError as error:
        problem = str(error)
    except Exception as error:  # a restart would fail the same way
        problem = f"{type(error).__name__}: {error}"
    files.restore_result().write_bytes(encode(RestoreChecked(problem)))


def _array(spec: LeafSpec, in_hex: dict[str, str]) -> Any:
    if spec.path in in_hex:
        return materialize(spec, memoryview(bytes.fromhex(in_hex[spec.path])))
    return materialize(replace(spec, shape=(0,), size=0), memoryview(b""))


def _set_random(tree: Any) -> None:
    """Load the random states into this process, which ends with the test."""
    state = OwnState.from_tree(tree).random if isinstance(tree, dict) else None
    if not isinstance(state, dict) or "python" not in state:
        return
    from keepstep.frameworks.plain import set_random_state

    set_random_state(state)
    if "torch" in state and "torch" in sys.modules:
        import torch

        torch.set_rng_state(state["torch"])
