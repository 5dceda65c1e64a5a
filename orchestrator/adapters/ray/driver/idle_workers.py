"""Keeps one unused Ray worker on every node, so that the next agent or coordinator need not wait
for a new interpreter.

Runs in the driver. Ray gives an actor only a worker that has never run anything, and its Python API
cannot start one ahead. So we call the raylet ourselves. If that fails, actors only start more
slowly.

A check wakes every worker of every node. So we check often only after something has happened that
may take a worker.

A pool of actors would not work: Ray fixes an actor's name and resources at its creation.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

_log = logging.getLogger(__name__)
CHECK_S = 2.0
ALERT_S = 15.0  # after an event, in which its actors and tasks take their workers
QUIET_CHECK_S = 30.0  # finds a worker that has gone without an event
NODES_PER_S = 20  # a large cluster is checked less often
REFILL_DELAY_S = 4.0  # the job that took the worker gets the CPU first
WORKER_START_S = 60.0  # then we ask again
KEEP_S = 24 * 3600  # Ray also ends the worker with this driver
CALL_S = 2.0
ADDING_CHECK_S = 0.5


class RefillState(NamedTuple):
    """What ``decide_refill`` remembers about a node.

    ``due_at``: when a node gets its next worker; None while it has one. ``used_pids``: the pids of
    its workers that have run something.
    """

    due_at: float | None = None
    used_pids: frozenset[int] = frozenset()


def decide_refill(
    before: RefillState, idle: int, used_pids: frozenset[int], has_job: bool, now: float
) -> tuple[bool, RefillState]:
    """Return whether to start a worker on a node with ``idle`` unused ones, and what to remember.

    ``used_pids``: the pids of its workers that have run something. ``has_job``: one of them holds
    resources, so the refill waits a little. PURE.

    ``before.due_at`` is None if the node had an unused worker at the last check. Otherwise it is
    the time to ask for one: after the delay, or again if the last request has brought none.
    """
    if idle:
        return False, RefillState(None, used_pids)
    due_at = before.due_at
    # Begin a new wait if the unused worker has just been taken. A newly used pid means the same:
    # the worker that we asked for came and was taken between two checks.
    if due_at is None or used_pids - before.used_pids:
        due_at = now + (REFILL_DELAY_S if has_job else 0)
    if now < due_at:
        return False, RefillState(due_at, used_pids)
    return True, RefillState(now + WORKER_START_S, used_pids)  # ask again if none has come by then


def skip_delay(state: RefillState, now: float) -> RefillState:
    """Return the state with its refill due now, if that only waits out REFILL_DELAY_S.

    A later ``due_at`` means that we have asked for a worker, which may still be starting. That time
    stays. PURE.
    """
    is_delayed = state.due_at is not None and state.due_at <= now + REFILL_DELAY_S
    return state._replace(due_at=now) if is_delayed else state


def may_rest(refills: Iterable[RefillState], since_event_s: float) -> bool:
    """Return whether the next check can wait for an event. PURE."""
    return since_event_s >= ALERT_S and all(refill.due_at is None for refill in refills)


class IdleWorkers:
    """Keeps one unused Ray worker on every node. Needs ``session.connect``.

    ``leads``: whether this server starts the jobs; other servers cannot use its workers. Set
    ``activity`` when a node has joined, or an actor or a task may start. Also set ``job_ends`` when
    a group is removed: the next job may follow at once, so its workers start without delay.
    """

    def __init__(
        self, leads: Callable[[], bool], activity: threading.Event, job_ends: threading.Event
    ) -> None:
        self._is_leader = leads
        self._activity = activity
        self._job_ends = job_ends
        self._event_at = time.monotonic()
        self._refills: dict[str, RefillState] = {}  # by node id
        threading.Thread(target=self._run, name="idle-workers", daemon=True).start()

    def _run(self) -> None:
        """Keep checking all living nodes while this server leads, and refill their workers."""
        import ray

        # Import the actors' modules now, because the driver needs them for its first job.
        import workers.coordinator.preload  # noqa: F401

        with ThreadPoolExecutor(8, "idle-workers") as pool:
            while True:
                self._wait_for_check()
                # If a job has just ended, the next one may follow at once, so refill without delay.
                check_node = partial(self._check_node, at_once=self._job_ends.is_set())
                self._job_ends.clear()
                try:
                    nodes = (
                        {node["NodeID"]: node for node in ray.nodes() if node["Alive"]}
                        if self._is_leader()
                        else {}
                    )
                    self._refills = dict(
                        zip(nodes, pool.map(check_node, nodes.values()), strict=True)
                    )
                except Exception:
                    _log.exception("starting idle workers failed; retrying")
                    time.sleep(WORKER_START_S)

    def _wait_for_check(self) -> None:
        """Sleep until the next check: briefly after an event, and long while all is quiet."""
        # The more nodes there are, the longer the pause that nothing can shorten.
        min_pause_s = len(self._refills) / NODES_PER_S
        time.sleep(min_pause_s)
        # The end of a job cuts the usual pause short.
        self._job_ends.wait(max(0.0, CHECK_S - min_pause_s))
        # If all nodes have their worker and nothing has happened lately, wait for activity.
        if may_rest(self._refills.values(), time.monotonic() - self._event_at):
            self._activity.wait(QUIET_CHECK_S - CHECK_S)
        if self._activity.is_set():
            self._activity.clear()
            self._event_at = time.monotonic()

    def _check_node(self, node: dict[str, Any], at_once: bool) -> RefillState:
        """Refill a node if needed, and return its new state. ``at_once``: without the delay."""
        state = self._refills.get(node["NodeID"], RefillState())
        if at_once:
            state = skip_delay(state, time.monotonic())
        return _refill_node(node, state, at_once=at_once)


def add_worker(node_id: str, cancelled: threading.Event) -> None:
    """Start a second unused worker on a node, and wait until it is there.

    An actor that is not urgent then leaves one for a job. Gives up after WORKER_START_S, or when
    ``cancelled`` is set.
    """
    import ray

    node = next((node for node in ray.nodes() if node["NodeID"] == node_id), None)
    # A refill is due at once. ``due_at`` becomes None when the second worker is there, and
    # ``reserved=1`` leaves the first one out of the count.
    state = RefillState(due_at=0.0)
    deadline = time.monotonic() + WORKER_START_S
    while (
        node
        and state.due_at is not None
        and time.monotonic() < deadline
        and not cancelled.wait(ADDING_CHECK_S)
    ):
        state = _refill_node(node, state, reserved=1)


def _refill_node(
    node: dict[str, Any], state: RefillState, reserved: int = 0, at_once: bool = False
) -> RefillState:
    """Ask a node's raylet for its workers, start one if that is due, and return the new state.

    ``reserved``: unused workers that do not count; nothing happens until these exist. ``at_once``:
    do not wait for a job that has just taken a worker.
    """
    import ray
    from ray._common.network_utils import build_address
    from ray._private.grpc_utils import grpc, init_grpc_channel
    from ray.core.generated.common_pb2 import PYTHON, WORKER
    from ray.core.generated.node_manager_pb2 import GetNodeStatsRequest, PrestartWorkersRequest
    from ray.core.generated.node_manager_pb2_grpc import NodeManagerServiceStub

    ray_job_id = bytes.fromhex(ray.get_runtime_context().get_job_id())
    address = build_address(node["NodeManagerAddress"], node["NodeManagerPort"])
    try:
        with init_grpc_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            raylet = NodeManagerServiceStub(channel)
            workers = raylet.GetNodeStats(GetNodeStatsRequest(), timeout=CALL_S).core_workers_stats
            our_workers = [
                worker
                for worker in workers
                if worker.worker_type == WORKER and worker.job_id == ray_job_id
            ]
            used_pids = frozenset(worker.pid for worker in our_workers if worker.num_executed_tasks)
            has_job = any(worker.used_resources for worker in our_workers)
            idle_count = len(our_workers) - len(used_pids) - reserved
            if idle_count < 0:
                return state
            should_start, state = decide_refill(
                state, idle_count, used_pids, has_job and not at_once, time.monotonic()
            )
            if should_start:
                request = PrestartWorkersRequest(
                    language=PYTHON,
                    job_id=ray_job_id,
                    keep_alive_duration_secs=KEEP_S,
                    num_workers=1,
                )
                raylet.PrestartWorkers(request, timeout=CALL_S)
    except grpc.RpcError as error:  # the node is busy or gone
        _log.debug("node %s gets no idle worker: %s", address, error)
    return state
