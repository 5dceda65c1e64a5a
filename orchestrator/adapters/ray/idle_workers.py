"""Keeps one unused Ray worker on every node, so that the next agent or coordinator need not wait for a new interpreter. Runs in the driver.

Ray gives an actor only a worker that has never run anything, and its Python API cannot start one ahead. So we call the raylet ourselves.
If that fails, actors only start more slowly.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

_log = logging.getLogger(__name__)
CHECK_S = 2.0
NODES_PER_S = 20  # a large cluster is checked less often
REFILL_DELAY_S = 4.0  # the job that took the worker gets the CPU first
WORKER_START_S = 60.0  # then we ask again
KEEP_S = 24 * 3600  # Ray also ends the worker with this driver
CALL_S = 2.0


def refill(due_at: float | None, idle: int, now: float) -> tuple[bool, float | None]:
    """Return whether to start a worker on a node with ``idle`` unused ones, and the next ``due_at``. PURE."""
    if idle:
        return False, None
    if due_at is None:
        return False, now + REFILL_DELAY_S
    return (True, now + WORKER_START_S) if now >= due_at else (False, due_at)


class IdleWorkers:
    """Needs ``session.connect``. ``leads``: whether this server starts the jobs; other servers cannot use its workers."""

    def __init__(self, leads: Callable[[], bool]) -> None:
        self._leads = leads
        self._due_at: dict[str, float | None] = {}  # by node id, monotonic
        threading.Thread(target=self._run, name="idle-workers", daemon=True).start()

    def _run(self) -> None:
        import ray

        import workers.coordinator.preload  # noqa: F401, the driver needs the same for its first job

        with ThreadPoolExecutor(8, "idle-workers") as pool:
            while True:
                time.sleep(max(CHECK_S, len(self._due_at) / NODES_PER_S))
                try:
                    nodes = {node["NodeID"]: node for node in ray.nodes() if node["Alive"]} if self._leads() else {}
                    self._due_at = dict(zip(nodes, pool.map(self._tend, nodes.values()), strict=True))
                except Exception:
                    _log.exception("starting idle workers failed; retrying")
                    time.sleep(WORKER_START_S)

    def _tend(self, node: dict[str, Any]) -> float | None:
        import ray
        from ray._common.network_utils import build_address
        from ray._private.grpc_utils import grpc, init_grpc_channel
        from ray.core.generated.common_pb2 import PYTHON, WORKER
        from ray.core.generated.node_manager_pb2 import GetNodeStatsRequest, PrestartWorkersRequest
        from ray.core.generated.node_manager_pb2_grpc import NodeManagerServiceStub

        job, due_at = bytes.fromhex(ray.get_runtime_context().get_job_id()), self._due_at.get(node["NodeID"])
        address = build_address(node["NodeManagerAddress"], node["NodeManagerPort"])
        try:
            with init_grpc_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
                raylet = NodeManagerServiceStub(channel)
                workers = raylet.GetNodeStats(GetNodeStatsRequest(), timeout=CALL_S).core_workers_stats
                idle = sum(one.worker_type == WORKER and one.job_id == job and not one.num_executed_tasks for one in workers)
                start, due_at = refill(due_at, idle, time.monotonic())
                if start:
                    request = PrestartWorkersRequest(language=PYTHON, job_id=job, keep_alive_duration_secs=KEEP_S, num_workers=1)
                    raylet.PrestartWorkers(request, timeout=CALL_S)
        except grpc.RpcError as error:  # the node is busy or gone
            _log.debug("node %s gets no idle worker: %s", address, error)
        return due_at
