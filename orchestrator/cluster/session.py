"""Connects the driver process to Ray, and gives every call to Ray a time limit.

The files in which Ray remembers "the current cluster" are never used.
"""

import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from functools import partial

from orchestrator.cluster import tls
from orchestrator.cluster.existing_cluster import check_reachable
from orchestrator.errors import Unavailable
from workers.system.background import BoundedExecutor

# For a Ray process to start; failures are reported at once, so only a busy machine needs this long.
START_S = 600
CONNECT_S = 300.0  # as long as the cluster accepts connections
KNOCKS_S = 5.0  # between checks that it does
CALL_S = 5.0
# deploy/containers/Dockerfile repeats these for the nodes that KubeRay starts.
LONG_RUN_SETTINGS = {
    # At 95 %, it would kill agents and coordinators; the kernel waits longer, and picks a rank.
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_ROTATION_MAX_BYTES": str(8 << 20),
    "RAY_ROTATION_BACKUP_COUNT": "1",
    # By default, each process logs its statistics every minute.
    "RAY_event_stats_print_interval_ms": "3600000",
    "RAY_task_events_report_interval_ms": "0",  # or the head would remember 100,000 heartbeats
    "RAY_maximum_gcs_destroyed_actor_cached_count": "200",
    "RAY_maximum_gcs_dead_worker_cached_count": "200",
    # A group's history may pass the default of 100 KiB, and the object store is slow.
    "RAY_max_direct_call_object_size": str(1 << 20),
}
# Timers and threads of Ray that serve nothing that we use. None of them detects a failure or delays
# an actor.
QUIET_SETTINGS = {
    # Statistics, which only the dashboard shows
    "RAY_event_stats": "0",
    "RAY_enable_metrics_collection": "0",
    "RAY_io_context_monitor_probe_interval_ms": "10000",
    "RAY_debug_dump_period_milliseconds": "60000",
    # Load reports for an autoscaler
    "RAY_gcs_pull_resource_loads_period_milliseconds": "10000",
    "RAY_report_worker_backlog_interval_ms": "10000",
    # Upkeep of the object store, which our messages bypass
    "RAY_object_manager_rpc_threads_num": "1",
    "RAY_object_manager_timer_freq_ms": "1000",
    "RAY_raylet_check_gc_period_milliseconds": "10000",
    "RAY_local_fs_monitor_interval_ms": "10000",
    # Removal of surplus workers
    "RAY_kill_idle_workers_interval_ms": "2000",
}

_calls = BoundedExecutor(32)


def ray_environment(token: str | None, loopback: bool = True) -> dict[str, str]:
    """Return the environment that a cluster's processes and drivers must share.

    Set it before they import Ray. ``token``: the cluster's; None leaves out the settings for
    authentication and the address. ``loopback``: no other machine may connect.
    """
    settings = {
        **LONG_RUN_SETTINGS,
        **QUIET_SETTINGS,
        # A dead node refuses the health check, so it counts as lost after 1.5 s. A slow one has
        # 30 s.
        "RAY_health_check_initial_delay_ms": "1000",
        "RAY_health_check_period_ms": "500",
        "RAY_health_check_timeout_ms": "10000",
        "RAY_health_check_failure_threshold": "3",
        # With this check, a raylet notices that a new head does not know it. It then exits, so
        # that a new node can start in its place.
        "RAY_raylet_liveness_self_check_interval_ms": "2000",
        # By default, Ray gives up after 5 to 60 s. It then restarts slow workers, which makes a
        # busy machine busier.
        "RAY_gcs_server_port_wait_time_s": str(START_S),
        "RAY_worker_register_timeout_seconds": str(START_S),
        "RAY_gcs_rpc_server_connect_timeout_s": "60",
        # By default, workers have low priority, and with them our agents and ranks.
        "RAY_worker_niceness": "0",
    }
    if token is None:
        return settings
    # Despite its name, the last variable also works on Linux. With "0", Ray uses 127.0.0.1 instead
    # of the address of a network card.
    return settings | {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": token,
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0" if loopback else "1",
    }


def connect(address: str, variables: Mapping[str, str], namespace: str = "keepstep") -> None:
    """Connect this process to the cluster at ``address`` (host:port).

    A process can connect only once.

    ``variables``: the token and certificate of the embedded cluster. For others, the environment
    has them. ``namespace``: Ray's, for names of actors and placement groups. Raises Unavailable
    after CONNECT_S, or sooner if the address stops accepting connections.
    """
    check_reachable(address)
    os.environ.pop("RAY_ADDRESS", None)
    os.environ.update({**ray_environment(None), **variables})
    tls.prepare_process(address)
    # By default, Ray aborts a driver that has lost its cluster for a minute.
    os.environ.update({"RAY_gcs_rpc_server_reconnect_timeout_s": str(10 * 365 * 24 * 3600)})
    import ray
    from ray._private import worker
    from ray.job_config import JobConfig

    # Keeps the output of nodes and workers out of the driver's log.
    worker._worker_logs_enabled = False
    # By default, Ray's workers import modules from this process's current folder first. Ray skips
    # that for a client job.
    job_config = JobConfig(_client_job=True)
    join = partial(
        ray.init,
        address=address,
        namespace=namespace,
        job_config=job_config,
        log_to_driver=False,
        logging_level="error",
    )
    call_with_timeout(join, CONNECT_S, partial(check_reachable, address))


def call_with_timeout[T](
    call: Callable[[], T],
    limit_s: float = CALL_S,
    check_while_waiting: Callable[[], None] = lambda: None,
) -> T:
    """Return or raise what ``call`` does.

    Raises Unavailable after ``limit_s`` seconds, while the call keeps running. Until then,
    ``check_while_waiting`` is called every KNOCKS_S seconds and may raise to stop waiting.
    """
    try:
        # The call runs in a thread. Hung calls can occupy all threads, so this may time out too.
        future = _calls.begin(call, wait_s=limit_s)
    except TimeoutError as error:
        raise Unavailable(f"ray: {error}") from None
    deadline = time.monotonic() + limit_s
    while not wait([future], min(KNOCKS_S, max(0.0, deadline - time.monotonic()))).done:
        if time.monotonic() >= deadline:
            raise Unavailable(f"ray: no answer within {limit_s:g} s")
        check_while_waiting()
    problem = future.exception()
    if problem is not None:
        raise _translate_error(problem) from problem
    return future.result()


def _translate_error(error: BaseException) -> BaseException:
    """Return Unavailable for connection errors, others unchanged.

    GetTimeoutError is not one: it means that an actor is slow.
    """
    from ray.exceptions import AuthenticationError, GetTimeoutError, RaySystemError, RpcError

    connection_errors = (
        ConnectionError,
        TimeoutError,
        AuthenticationError,
        RaySystemError,
        RpcError,
    )
    if isinstance(error, connection_errors) and not isinstance(error, GetTimeoutError):
        return Unavailable(f"ray: {type(error).__name__}: {error}".splitlines()[0])
    return error


def is_other_cluster(error: BaseException) -> bool:
    """Return whether ``error`` means that another cluster now runs at this process's address."""
    return "WrongClusterID" in str(error)
