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
import sys
import time
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Protocol

MISSING = "-"
LAG_STEPS = 2  # steps between a decision and its effect
SIGNAL_SPREAD_S = 1.0  # seconds within which a signal reaches all ranks
RETRY_S = 5.0  # the pause after an error of the store, because torch prints a stack at each one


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
        # A rank that decides only for itself uses a store in its own memory.
        self._store = store if store is not None and world_size > 1 else LocalStore()
        self._failed_at: float | None = None  # when a call to the store last failed
        self._secret = secret.encode()
        self._is_decider = rank == 0 or store is None
        self._decides_for_itself_only = world_size == 1 or store is None
        self.stop_at: int | None = None

    def post_interval(self, step: int, every: int) -> None:
        """Publish the interval decided at ``step``. It applies from ``step + LAG_STEPS``."""
        if self._is_decider:
            self._publish(f"keepstep/every/{step}", every)

    def interval(self, decided_at: int) -> int | None:
        """Return the snapshot interval that was decided at that step, or None if none has come."""
        return self._read(f"keepstep/every/{decided_at}")

    def agree_on_stop(self, step: int, step_seconds: float) -> None:
        """Set ``stop_at`` to the step after which all ranks leave their loop.

        Call it after each step once a stop was requested.
        """
        if self.stop_at is not None:
            return
        if self._is_decider:
            margin_steps = 0
            if not self._decides_for_itself_only:
                # Leave time for the stop signal, and for this decision, to reach all ranks.
                # The decision needs LAG_STEPS steps, and the signal SIGNAL_SPREAD_S seconds.
                signal_spread_steps = math.ceil(SIGNAL_SPREAD_S / max(step_seconds, 1e-3))
                margin_steps = max(LAG_STEPS, signal_spread_steps)
            self._publish("keepstep/stop", step + margin_steps)
        self.stop_at = self._read("keepstep/stop")

    def _publish(self, key: str, number: int) -> None:
        self._call_store(lambda store: store.set(key, self._sign(key, number)))

    def _read(self, key: str) -> int | None:
        """Return the number under ``key``, or None if it is missing or wrongly signed."""
        # `get` would block until the key exists. `compare_set` returns the value at once, and
        # replacing the placeholder MISSING with itself changes nothing.
        value = self._call_store(lambda store: store.compare_set(key, MISSING, MISSING)) or b""
        # The value is "NUMBER SIGNATURE". Anyone may have written it, so limit the number's length.
        digits, _, _ = value.partition(b" ")
        if not (digits.isdigit() and len(digits) < 20):
            return None
        number = int(digits)
        is_authentic = hmac.compare_digest(value, self._sign(key, number).encode())
        return number if is_authentic else None

    def _call_store(self, operation: Callable[[KeyValueStore], Any]) -> Any:
        """Return the answer of the store, or None if it has failed within the last RETRY_S.

        The ranks keep their interval meanwhile, and agree on a stop later.
        """
        if self._failed_at is not None and time.monotonic() - self._failed_at < RETRY_S:
            return None
        try:
            return operation(self._store)
        except RuntimeError as error:  # torch's DistNetworkError
            if self._failed_at is None:
                print(
                    "keepstep: This rank cannot reach the store of its group, so `run.should_stop` "
                    f"stays false until it answers again: {error}",
                    file=sys.stderr,
                    flush=True,
                )
            self._failed_at = time.monotonic()
            return None

    def _sign(self, key: str, number: int) -> str:
        """Return "NUMBER SIGNATURE", the value to store under ``key``."""
        signature = blake2b(f"{key} {number}".encode(), key=self._secret, digest_size=16)
        return f"{number} {signature.hexdigest()}"
