"""Keeps an error in a rule for one job from stopping the others. PURE."""

from __future__ import annotations

NO_JOB = ""  # in place of a job's id, for a rule that decides about all jobs at once


class guard_rule:
    """If the block raises, skip its rest, and keep the job's first error in ``broken``.

    It is a class because ``contextmanager`` costs too much for each job of a long queue.
    """

    def __init__(self, broken: dict[str, str], job_id: str, task: str) -> None:
        self._broken = broken
        self._job_id = job_id
        self._task = task

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        text = f"KeepStep cannot {self._task}: {type(error).__name__}: {error}"
        self._broken.setdefault(self._job_id, text)
        return True
