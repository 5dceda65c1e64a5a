"""Keeps an error in a rule for one job from stopping the others. PURE."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

NO_JOB = ""  # in place of a job's id, for a rule that decides about all jobs at once


@contextmanager
def guard_rule(broken: dict[str, str], job_id: str, task: str) -> Iterator[None]:
    """If the block raises, skip its rest, and keep the job's first error in ``broken``."""
    try:
        yield
    except Exception as error:
        broken.setdefault(job_id, f"KeepStep cannot {task}: {type(error).__name__}: {error}")
