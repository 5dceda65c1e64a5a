"""Keeps a server connected to its Ray cluster.

Restarts an embedded cluster that was lost, and reconnects to an existing one.

- A cluster counts as gone only with proof: its processes have ended, or its address refuses
  connections. Silence proves nothing.
- The driver of a lost cluster is killed, because Ray aborts it when another cluster starts at the
  same address. So is a stuck driver.

An "outage" is the time without a connected driver.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, cast

from orchestrator.cluster.driver.client import ClusterAddress, DriverClient
from orchestrator.cluster.processes.session_folder import empty_if_large
from orchestrator.errors import ClusterGone, Unavailable
from orchestrator.nodes.model.node import Node
from workers.system.background import background_loop

if TYPE_CHECKING:  # the server must not load Ray
    from orchestrator.cluster.driver.groups import RayGroups
    from orchestrator.cluster.driver.monitors import RayMonitors

_log = logging.getLogger(__name__)
CHECK_INTERVAL_S = 1.0
RETRY_DELAYS_S = (0.0, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0)  # then 30 s each time
# After a connection that lasted this long, retries start with the shortest delay again.
STABLE_S = 120.0


class ClusterProvider(Protocol):
    """The cluster that a server connects to.

    ``here``: if all of it runs on this machine, variables that name its folders; else empty.
    """

    here: Mapping[str, str]

    def open(self) -> tuple[str, dict[str, str]]:
        """Return the cluster's address and the variables for a driver.

        Starts an embedded cluster if needed. Raises Unavailable.
        """
        ...

    def gone(self) -> str | None:
        """Return the proof that the cluster has ended, as a sentence; None: no proof."""
        ...


@dataclass(frozen=True)
class ClusterOutage:
    """Time without a cluster.

    ``since``: Unix seconds. ``proved_at``: monotonic time at which there was proof that the cluster
    ended.
    """

    since: float
    why: str
    tries: int = 0
    last_error: str = ""
    proved_at: float | None = None

    def __str__(self) -> str:
        return (
            "ray: disconnected since "
            f"{time.strftime('%b %-d at %H:%M:%S', time.gmtime(self.since))} UTC: {self.why}"
        )

    @property
    def progress(self) -> str:
        """The outage in words, with the tries to reconnect."""
        text = f"{self}; the server keeps reconnecting"
        if self.tries:
            text += f" ({self.tries} tries, last error: {self.last_error})"
        return text


class _DriverProxy:
    """Stands for an object in the driver, and passes each call of a method on to it."""

    def __init__(self, cluster: RayCluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._cluster.call, f"{self._name}.{method}")


class RayCluster:
    """The server's connection to its Ray cluster.

    ``groups``, ``monitors`` and ``nodes`` run in the driver that is connected now.
    """

    def __init__(
        self,
        home: ClusterProvider,
        namespace: str,
        log: Path,
        wake: threading.Event,
    ) -> None:
        """``log`` receives the driver's output.

        ``wake`` is set when an observed group has news or the connection is back.
        """
        self._provider = home
        self._namespace = namespace
        self._driver_log = log
        self._wake = wake
        self._driver: DriverClient | None = None
        self._outage = ClusterOutage(time.time(), "not connected yet")
        self._opened_at = 0.0  # monotonic
        self._failures = 0  # tries to connect since the last stable connection
        self._check_now = threading.Event()
        self._stopping = threading.Event()
        self.groups = cast("RayGroups", _DriverProxy(self, "groups"))
        self.monitors = cast("RayMonitors", _DriverProxy(self, "monitors"))

    def nodes(self) -> tuple[Node, ...]:
        return cast(tuple[Node, ...], self.call("nodes"))

    def call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Call a function in the driver. Raises Unavailable, or what the function raises."""
        driver = self._driver
        if driver is not None:
            return driver.call(name, *args, **kwargs)
        # No driver is connected. Only with proof that the cluster has ended may callers treat its
        # jobs as lost, so that case has its own error.
        proved_at = self._outage.proved_at
        if proved_at is None:
            raise Unavailable(str(self._outage))
        raise ClusterGone(str(self._outage), time.monotonic() - proved_at)

    @property
    def problem(self) -> str | None:
        """Why no cluster is connected; None: one is."""
        return None if self._driver is not None else self._outage.progress

    # connection

    def open(self) -> None:
        """Connect, without retries. Raises Unavailable."""
        address, variables = self._provider.open()
        cluster = ClusterAddress(address, variables, self._namespace, dict(self._provider.here))
        self._driver = DriverClient(cluster, self._driver_log, self._wake.set, self._check_now.set)
        self._opened_at = time.monotonic()

    def watch(self) -> None:
        """Check and restore the connection until ``stop`` is called."""
        while not self._stopping.is_set():
            try:
                pause = self.check()
            except Exception:
                _log.exception(
                    "checking the Ray cluster failed; retrying in %g s", RETRY_DELAYS_S[-1]
                )
                pause = RETRY_DELAYS_S[-1]
            self._check_now.wait(pause)
            self._check_now.clear()

    def check(self) -> float:
        """Check the connection, and reconnect if it is lost.

        Return the seconds until the next check.
        """
        # Nothing else limits the size of the driver's log.
        empty_if_large(self._driver_log)
        driver = self._driver
        if driver is not None:
            proof_of_end = self._provider.gone()
            problem = proof_of_end or driver.problem
            if problem is None:
                return CHECK_INTERVAL_S
            self._disconnect(driver, problem, proved=proof_of_end is not None)
            if self._failures:  # the last reconnection did not last, so back off first
                return self._retry_delay_s
        return self._reconnect()

    @property
    def _retry_delay_s(self) -> float:
        return RETRY_DELAYS_S[min(self._failures, len(RETRY_DELAYS_S) - 1)]

    def _reconnect(self) -> float:
        """Try once to connect, and return the seconds until the next check."""
        # Count even a success as a failure. ``_disconnect`` resets the count if the connection has
        # lasted STABLE_S, so one that keeps breaking gets growing delays.
        self._failures += 1
        try:
            self.open()
        except Unavailable as error:
            # The cluster may have ended during the outage. Keep the time of the first proof.
            proved_at = self._outage.proved_at
            if proved_at is None and self._provider.gone() is not None:
                proved_at = time.monotonic()
            self._outage = replace(
                self._outage,
                tries=self._outage.tries + 1,
                last_error=str(error),
                proved_at=proved_at,
            )
            _log.warning("%s; next try in %g s", self._outage.progress, self._retry_delay_s)
            return self._retry_delay_s
        if self._stopping.is_set():
            self.stop()  # ``stop`` ran before the new driver existed
            return 0.0
        _log.warning(
            "reconnected to the Ray cluster after %.1f s", time.time() - self._outage.since
        )
        self._wake.set()
        return CHECK_INTERVAL_S

    def _disconnect(self, driver: DriverClient, why: str, proved: bool) -> None:
        """End the driver and begin an outage. ``proved``: the cluster has certainly ended."""
        proved_at = time.monotonic() if proved else None
        # Set the outage before clearing the driver. Otherwise a call from another thread could find
        # no driver, and use the proof of the previous outage.
        self._outage = ClusterOutage(time.time(), why, proved_at=proved_at)
        self._driver = None
        driver.end()
        if time.monotonic() - self._opened_at >= STABLE_S:
            self._failures = 0
        _log.error("lost the Ray cluster: %s", why)
        self._wake.set()  # so that the reconciler marks jobs as unreachable at once

    def stop(self) -> None:
        """Disconnect. The cluster and its jobs continue."""
        self._stopping.set()
        self._check_now.set()
        driver = self._driver
        self._driver = None
        if driver is not None:
            driver.end()


@contextmanager
def connect_cluster(
    home: ClusterProvider,
    namespace: str,
    log: Path,
    wake: threading.Event,
) -> Iterator[RayCluster]:
    """Connect, and stay connected until the context ends.

    Raises Unavailable if the first try fails.
    """
    cluster = RayCluster(home, namespace, log, wake)
    cluster.open()
    with background_loop("cluster", cluster.watch, cluster.stop, CHECK_INTERVAL_S):
        yield cluster
