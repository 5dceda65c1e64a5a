"""How ranks agree on the snapshot interval and on the step to stop at, without a collective
operation.

Rank 0 decides and writes to the group's store; the others read it at steps known to all. This
relies on synchronous training: once any rank has finished step s + 2, rank 0 has finished step s.
No rank ever waits for another here. If a decision arrives late, ranks keep the previous interval
and look again, which costs a few matching snapshots but never yields a wrong state.

Stores have no login, and users of the job's other nodes can write to them. That is why every value
is signed, and values without a valid signature are ignored.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Protocol

MISSING = "-"
LAG_STEPS = 2  # steps between a decision and its effect
SIGNAL_SPREAD_S = 1.0  # seconds within which a signal reaches all ranks


class KeyValueStore(Protocol):
    """The part of torch.distributed.Store that we use."""

    def set(self, key: str, value: str) -> Any: ...
    def compare_set(self, key: str, expected: str, desired: str) -> bytes: ...


class LocalStore:
    """An in-process store for a single rank."""

    def __init__(self) -> None:
        self._values: dict[str, bytes] = {}

    def set(self, key: str, value: str) -> None:
        self._values[key] = value.encode()

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none."""
        return self._values.get(key, expected.encode())


class RankAgreement:
    """One rank's side of the agreement.

    If ``store`` is None, the ranks share no store and each one decides for itself. ``secret`` is
    known only to the ranks of this generation; at most 64 bytes.
    """

    def __init__(
        self, store: KeyValueStore | None, rank: int, world_size: int, secret: str = ""
    ) -> None:
        # None after it failed.
        self._store: KeyValueStore | None = (
            store if store is not None and world_size > 1 else LocalStore()
        )
        self._secret = secret.encode()
        self._decides = rank == 0 or store is None
        self._alone = world_size == 1 or store is None
        self.common = world_size == 1 or store is not None  # all ranks follow one decision
        self.stop_at: int | None = None

    def post_interval(self, step: int, every: int) -> None:
        """Publish the interval decided at ``step``. It applies from ``step + LAG_STEPS``."""
        if self._decides:
            self._publish(f"keepstep/every/{step}", every)

    def interval(self, decided_at: int) -> int | None:
        return self._read(f"keepstep/every/{decided_at}")

    def agree_on_stop(self, step: int, step_seconds: float) -> None:
        """Set ``stop_at`` to the step after which all ranks leave their loop.

        Call it after each step once a stop was requested.
        """
        if self.stop_at is None:
            if self._decides:
                margin = (
                    0
                    if self._alone
                    else max(LAG_STEPS, math.ceil(SIGNAL_SPREAD_S / max(step_seconds, 1e-3)))
                )
                self._publish("keepstep/stop", step + margin)
            self.stop_at = self._read("keepstep/stop")

    def post_abandonment(self, stage: int, step: int, snapshot: int) -> None:
        """Tell the other ranks that this one takes no snapshots from ``step`` on.

        ``snapshot``: the step of its newest one, or 0.
        """
        self._publish(f"keepstep/abandoned/{stage}/snapshot", snapshot)
        self._publish(f"keepstep/abandoned/{stage}", step)

    def abandonment(self, stage: int) -> tuple[int, int] | None:
        """Return (step, snapshot) if any rank has abandoned this stage."""
        step = self._read(f"keepstep/abandoned/{stage}")
        return (
            None
            if step is None
            else (step, self._read(f"keepstep/abandoned/{stage}/snapshot") or 0)
        )

    def _publish(self, key: str, number: int) -> None:
        self._call(lambda store: store.set(key, self._signed(key, number)))

    def _read(self, key: str) -> int | None:
        # Unlike `get`, it never blocks.
        found = self._call(lambda store: store.compare_set(key, MISSING, MISSING)) or b""
        number = found.partition(b" ")[0]
        if not (number.isdigit() and len(number) < 20):
            return None
        return (
            int(number)
            if hmac.compare_digest(found, self._signed(key, int(number)).encode())
            else None
        )

    def _call(self, operation: Callable[[KeyValueStore], Any]) -> Any:
        """Return the answer of the store, or None if the store is gone.

        The ranks then keep their interval.
        """
        try:
            return None if self._store is None else operation(self._store)
        except RuntimeError:  # torch's DistNetworkError
            self._store = None
            return None

    def _signed(self, key: str, number: int) -> str:
        return (
            f"{number} "
            f"{blake2b(f'{key} {number}'.encode(), key=self._secret, digest_size=16).hexdigest()}"
        )
