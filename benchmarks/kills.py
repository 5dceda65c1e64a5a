"""Measures what a kill costs, from the ranks' own logs.

Recovery ends with the first step that no earlier process had finished. Rank 0's old process may log a few more steps after the kill of
another rank, and these count as finished. Steps that new processes repeat until then count as done again.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from systems.system import Job, Step, wait_for

SETTLE_STEPS = 20  # between a recovery and the next kill
NEW_NODE_S = 5.0  # for the processes of a new node to start, so that they do not slow down the next recovery
COME_BACK_S = 120.0  # without a new step within this time, the system counts as hung


class Cost(NamedTuple):
    """Seconds from the kill to the next new step (infinite if there was none), and the number of repeated steps."""

    seconds: float
    again: int


def split_first(costs: list[Cost]) -> dict[str, list[Cost]]:
    """Return a job's first recovery apart from the later ones, because KeepStep repeats a step in it to verify the resume."""
    return {name: some for name, some in (("first", costs[:1]), ("later", costs[1:])) if some}


def first_step(job: Job, limit_s: float = 120.0) -> Step:
    step: Step = wait_for(job.steps, limit_s, "the first step")[0]
    return step


def settle(job: Job, steps: int = SETTLE_STEPS) -> None:
    """Wait until training has settled after the last kill."""
    before = len(job.steps())
    wait_for(lambda: len(job.steps()) >= before + steps, COME_BACK_S, f"{steps} more steps")


def kill(job: Job, steps: int = SETTLE_STEPS, wait: Callable[[], None] = lambda: None) -> Cost:
    """Let training settle for ``steps``, call ``wait``, kill the last rank and wait for the next new step."""
    if job.repair is not None:
        job.repair()
        time.sleep(NEW_NODE_S)
    settle(job, steps)
    wait()
    first = len(job.steps()) - 1  # searching all steps would take ever more CPU from the recovery
    at = job.kill_last_rank()
    try:
        wait_for(lambda: cost(job.steps()[first:], at), COME_BACK_S, "a new step")
    except TimeoutError:
        return Cost(math.inf, 0)
    known = cost(job.steps()[first:], at)
    assert known is not None
    return known


def cost(steps: list[Step], at: float) -> Cost | None:
    """Return the cost of a kill at Unix time ``at``, or None before the next new step. ``steps`` are rank 0's, oldest first."""
    old = [s for s in steps if s.at <= at][-1].pid
    last = max(s.step for s in steps if s.pid == old)
    later = [s for s in steps if s.at > at and s.pid != old]
    for index, step in enumerate(later):
        if step.step > last:
            return Cost(step.at - at, index)
    return None
