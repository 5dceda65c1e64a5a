"""Stacks of ranks that wait or hang."""

from dataclasses import replace
from typing import Any

from workers.contract.agent_messages import KernelWait, ProcessStack, RankStacks

REDUCE = ("all_reduce (torch/distributed/distributed_c10d.py:3252)", "wrapper (torch/distributed/c10d_logger.py:83)", "main (train.py:20)")
BARRIER = ("barrier (torch/distributed/distributed_c10d.py:5356)", "main (train.py:30)")
SLEEPS = ("stuck (train.py:7)", "main (train.py:19)")
ON_A_LOCK = ("wait (threading.py:324)", "save (train.py:7)", "main (train.py:19)")


def idle_stacks(number: int, frames: tuple[str, ...], waits_for: KernelWait = KernelWait.LOCK, **changes: Any) -> RankStacks:
    """A rank whose processes did not run while they were watched."""
    place = next((f for f in frames if "train.py" in f), None)
    own = ProcessStack(100 + number, "S", frames, place, is_active=False, waits_for=waits_for)
    found = RankStacks(number, own, changes.pop("children", ()), "\n".join(frames), changes.pop("pending_collective", None))
    return replace(found, main_process=replace(own, **changes))
