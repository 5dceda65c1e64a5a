"""What a trainer needs to know about a job with ``min_nodes``. Importing it loads no framework.

In a job that has shrunk, each rank does the work of several ranks of the full job: it trains on
their batches one after another, and averages the gradients. The trainer's loop sees one batch, so
its counters, intervals and schedules are those of the full job.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from keepstep.frameworks.registry import format_choices
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.reasons import EventReason
from keepstep.run.step_down import leave_warning
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    import torch


class GlobalBatch(NamedTuple):
    """What decides the samples of each step. It must be the same at every size of the job."""

    ranks: int  # of the full job
    batch_size: int
    accumulation: int
    batches_per_epoch: int


class SizeObstacle(NamedTuple):
    """Why a training would differ on fewer nodes."""

    reason: str
    remedy: str


def has_shrunk() -> bool:
    config = read_environment()
    return config.position.world_size < config.full_world_size


def list_served_ranks() -> range:
    """Return the ranks of the full job whose work this rank does."""
    config = read_environment()
    count = max(1, config.full_world_size // config.position.world_size)
    return range(config.position.rank * count, (config.position.rank + 1) * count)


@contextmanager
def keep_running_statistics(model: torch.nn.Module) -> Iterator[None]:
    """Undo what further batches do to batch norms. The full job keeps only those of rank 0."""
    norms = (one for one in model.modules() if getattr(one, "track_running_stats", False))
    saved = [(buffer, buffer.clone()) for norm in norms for buffer in norm.buffers()]
    yield
    for buffer, value in saved:
        buffer.copy_(value)


def keep_size(obstacle: SizeObstacle) -> None:
    """Warn that ``min_nodes`` has no effect. Raise StateError if the job lacks nodes already."""
    config = read_environment()
    why = f"{obstacle.reason}. To let it shrink: {obstacle.remedy}"
    if has_shrunk():
        raise StateError(f"KeepStep: this training needs all of the job's nodes. {why}")
    if config.node_counts and config.position.rank == 0:
        text = f"This job will wait for a lost node instead of shrinking. {why}"
        leave_warning(EventReason.MISCONFIGURED, text, key=why)


def check_shrinking(framework: str, obstacles: Mapping[SizeObstacle, object]) -> bool:
    """Return whether the training may shrink. If not, call ``keep_size`` with the first reason.

    ``obstacles`` maps each of the trainer's to whether it applies.
    """
    counts = read_environment().node_counts
    assert counts is not None
    nodes, *smaller = counts
    reason = f"A trainer needs a number of nodes that divides {nodes}"
    all_divide = all(nodes % count == 0 for count in smaller)
    of_job_spec = {
        SizeObstacle(reason, "Lower resources.min_nodes to such a number"): not smaller,
        SizeObstacle(reason, f"Set `framework: {framework}`"): not all_divide,
    }
    found = [obstacle for obstacle, applies in {**obstacles, **of_job_spec}.items() if applies]
    if found:
        keep_size(found[0])
    return not found


def announce_sizes() -> None:
    config = read_environment()
    if config.position.rank == 0:
        counts = format_choices([str(count) for count in config.node_counts or ()])
        print(
            f"keepstep: This job can train on {counts} nodes, with the same samples in each step.",
            file=sys.stderr,
            flush=True,
        )
