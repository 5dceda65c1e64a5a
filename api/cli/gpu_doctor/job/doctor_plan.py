"""Injects the faults that the doctor has planned for a script, and prints what the doctor reads.

The variable DOCTOR_PLAN has the number of ``steps``, and the ``faults`` as [name, step]. The n-th
start of a script gets the n-th fault, on its last rank. A fault such as "forget data" is a kill,
after which the next start drops that part of its restored state.
"""

import json
import os
import signal
import sys
import time
from typing import Any

FIRST_SNAPSHOT_S = 1.0
_PLAN = json.loads(os.environ["DOCTOR_PLAN"])
_FAULTS = dict(enumerate(_PLAN["faults"]))
_RANK = int(os.environ.get("RANK", 0))
_IS_LAST_RANK = int(os.environ.get("WORLD_SIZE", 1)) == _RANK + 1
START = int(os.environ.get("KEEPSTEP_GENERATION", os.environ.get("TORCHELASTIC_RESTART_COUNT", 0)))
STEPS: int = _PLAN["steps"]
PREVIOUS_FAULT: str = _FAULTS.get(START - 1, [""])[0]


def report(**values: object) -> None:
    record = {"rank": _RANK, "start": START, "at": time.time(), **values}
    print(f"doctor={json.dumps(record)}\n", end="", flush=True)  # bare ranks share one pipe


def finish_step(step: int, peak_bytes: int = 0) -> None:
    """Report a step with the most GPU memory used so far, and fail if a fault is due."""
    report(step=step, peak_bytes=peak_bytes)
    fault, fault_step = _FAULTS.get(START, ("", 0))
    if step == fault_step and _IS_LAST_RANK:
        _inject(fault)


def _inject(fault: str) -> None:
    if START == 0:  # a fast GPU may get here before the first snapshot is complete
        time.sleep(FIRST_SNAPSHOT_S)
    report(fault=fault)
    if fault not in ("assert", "out of memory"):
        os.kill(os.getpid(), signal.SIGSTOP if fault == "freeze" else signal.SIGKILL)
    torch = sys.modules["torch"]
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"
    if fault == "out of memory":
        torch.empty(2**50, device=device)
    # The index lies on the GPU, so only the kernel can check it. The error surfaces later, as it
    # does in real scripts.
    torch.zeros(4, device=device)[torch.tensor([4], device=device)]


def read_text() -> bytearray:
    """Return English text to train on: the help topics that come with Python."""
    from pydoc_data.topics import topics

    return bytearray("".join(topics.values()).encode())


def hash_weights(model: Any) -> int:
    """Add up each layer's bits on its device, because a download would take long."""
    torch = sys.modules["torch"]
    shards = [getattr(weight, "_local_tensor", weight) for weight in model.parameters()]
    return hash(tuple(int(shard.detach().view(torch.int32).sum()) for shard in shards))
