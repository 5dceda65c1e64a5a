"""The part of `keepstep ls` that shows the runs of `keepstep launch`."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from keepstep.cli import show
from keepstep.client.run_folders import ListedJob
from keepstep.common.formatting import format_bytes

INTERRUPTED = "INTERRUPTED"


def matches_filters(
    job: ListedJob, state: str | None, labels: Sequence[str], project: str | None, user: str | None
) -> bool:
    return (
        state in (None, job["state"], _name_state(job))
        and set(labels) <= {f"{name}={value}" for name, value in job["labels"].items()}
        and project in (None, job["project"])
        and user in (None, job["user"])
    )


def _name_state(job: ListedJob) -> str:
    return INTERRUPTED if job["is_interrupted"] else job["state"]


def print_run_table(jobs: Sequence[ListedJob]) -> None:
    """Print a row for each job, and how to free the space of their checkpoints."""
    rows = [
        [
            job["id"],
            job["name"],
            _name_state(job),
            job["step"],
            job["restarts"],
            show.format_age(job["created_at"]),
            format_bytes(job["checkpoint_bytes"]),
            shlex.join(job["spec"]["command"]),
        ]
        for job in jobs
    ]
    columns = ["ID", "NAME", "STATE", "STEP", "RESTARTS", "AGE", "CHECKPOINTS", "COMMAND"]
    show.print_table(columns, rows)
    total = format_bytes(sum(job["checkpoint_bytes"] for job in jobs))
    show.print_remark(f"these checkpoints take {total}. To free it, run `keepstep job delete ID`")
