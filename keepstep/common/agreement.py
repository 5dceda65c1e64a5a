"""How ranks agree on the snapshot interval and on the step to stop at, without a collective.

Rank 0 decides and writes to the group's store; the others read it at steps known to all. This
relies on synchronous training: once any rank has finished step s + 2, rank 0 has finished step s.
No rank waits for these decisions. If a decision arrives late, ranks keep the previous interval
and look again, which costs a few matching snapshots but never yields a wrong state.

Torch's store has no login, and users of the job's other nodes can write to it. That is why every
value is signed, and values without a valid signature are ignored. Other frameworks use our own
store. Its rank 0 sends the newest values to anyone who connects, and reads nothing from them.
"""

from __future__ import annotations

import contextlib
import hmac
import math
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Protocol

from keepstep.protocol.peer_address import address_family
from keepstep.protocol.rank_config import RankConfig

MISSING = "-"
LAG_STEPS = 2  # steps between a decision and its effect
SIGNAL_SPREAD_S = 1.0  # seconds within which a signal reaches all ranks
FIRST_STEP_SPREAD_S = 20.0  # seconds within which all ranks finish their first step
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

    def post_compared_step(self, step: int) -> None:
        """Publish the step that this rank compares with its sketch, if it may write."""
        if not isinstance(self._store, RemoteStore):
            self._publish("keepstep/compared", step)

    def wait_for_compared_step(self) -> int:
        """Return the step that another rank compares, or 0 if none says so in time.

        Call it after the first step, which the other ranks can finish without this one.
        """
        deadline = time.monotonic() + (0 if self._decides_for_itself_only else FIRST_STEP_SPREAD_S)
        while not (step := self._read("keepstep/compared")) and time.monotonic() < deadline:
            time.sleep(0.01)
        return step or 0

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


MAX_KEPT_VALUES = 64  # together they fit into a socket's buffer, so sending never waits
MAX_BYTES = 1 << 16
ANSWER_S = 1.0  # the longest that a step waits for rank 0
# After a timeout, a rank stops asking for so long. So a blocked port does not slow down every step.
PAUSE_S = 30.0


def open_store(config: RankConfig) -> KeyValueStore | None:
    """Return this rank's side of the store, or None if it runs alone or without KeepStep.

    Raises OSError if the port is taken.
    """
    if config.master is None or config.position.world_size == 1:
        return None
    return ServedStore(config.master) if config.position.rank == 0 else RemoteStore(config.master)


class ServedStore:
    """Rank 0's side of the store. A thread serves the values until the process ends."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._lines: list[bytes] = []  # "key=value", newest first
        self.listener = socket.create_server(
            address, family=address_family(address[0]), backlog=socket.SOMAXCONN
        )
        threading.Thread(target=self._serve, name="keepstep-store", daemon=True).start()

    def set(self, key: str, value: str) -> None:
        self._lines = [f"{key}={value}".encode(), *self._lines[: MAX_KEPT_VALUES - 1]]

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none."""
        return _find_value(self._lines, key) or expected.encode()

    def _serve(self) -> None:
        """Send all values to each client that connects, until the listener is closed."""
        # Block signals in this thread, because they must wake the main thread.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while self.listener.fileno() >= 0:
            try:
                with self.listener.accept()[0] as connection:
                    connection.send(
                        b"\n".join(self._lines), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
                    )
            except OSError:
                time.sleep(0.01)  # the process may be out of file descriptors


class RemoteStore:
    """Reads rank 0's store from another rank."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._address = address
        self._paused_until = 0.0

    def set(self, key: str, value: str) -> None:
        raise TypeError("only rank 0 writes to the store")

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none or rank 0 does not answer."""
        return _find_value(self._fetch(), key) or expected.encode()

    def _fetch(self) -> list[bytes]:
        """Return rank 0's "key=value" lines, or none if it does not answer."""
        started_at = time.monotonic()
        if started_at < self._paused_until:
            return []
        with (
            contextlib.suppress(OSError),
            socket.create_connection(self._address, ANSWER_S) as connection,
            connection.makefile("rb") as answer,
        ):
            return answer.read(MAX_BYTES).splitlines()
        # The request has failed. After a timeout, stop asking for a while, so that a blocked port
        # does not slow down every step.
        if time.monotonic() - started_at >= ANSWER_S:
            self._paused_until = started_at + PAUSE_S
        return []


def _find_value(lines: list[bytes], key: str) -> bytes | None:
    prefix = f"{key}=".encode()
    return next((line.removeprefix(prefix) for line in lines if line.startswith(prefix)), None)
