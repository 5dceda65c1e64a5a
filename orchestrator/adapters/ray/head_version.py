"""Finds out whether the cluster's head, where coordinators run, has an older KeepStep than this server."""

from __future__ import annotations

import contextlib
import threading
import time
from typing import Any

import ray

from workers.contract.messages import SCHEMA
from workers.system.node_tasks import start_on_node

FIRST_WAIT_S = 2.0  # so that the first pass does not start jobs that would fail
AGAIN_S = 30.0  # an operator may replace the code without restarting Ray


class HeadVersion:
    """Finds out whether the head, where coordinators run, has an older KeepStep than we do.

    Needs ``session.connect``. Until the head answers, it counts as new: an old one would still
    refuse a job, and say why."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._schema: int | None = None
        self._call: Any = None
        self._asked_at: float | None = None

    def is_old(self, head_id: str) -> bool:
        with self._lock:
            wait_s = FIRST_WAIT_S if self._asked_at is None else 0.0
            if self._call is None and (self._schema or 0) < SCHEMA and (wait_s or time.monotonic() - (self._asked_at or 0.0) > AGAIN_S):
                self._call, self._asked_at = _ask(head_id), time.monotonic()
            if self._call is not None and ray.wait([self._call], timeout=wait_s)[0]:
                with contextlib.suppress(ray.exceptions.RayError):
                    self._schema = ray.get(self._call)
                self._call = None
            return self._schema is not None and self._schema < SCHEMA


def _ask(node_id: str) -> Any:
    def schema() -> int:  # nested, so that Ray sends its code: an old node cannot import it
        from workers.contract import messages

        return messages.SCHEMA

    return start_on_node(node_id, schema)
