"""Makes ``jax.distributed`` work under KeepStep, also in scripts that never import KeepStep.

Importing this module installs the hooks.

``initialize()`` finds the other ranks without arguments. KeepStep alone decides when a rank has
failed and what SIGTERM means. If the hooks do not fit the installed version, JAX works as it does
alone, and the job gets a warning.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import os
import signal
import socket
import sys
import threading
import time
from functools import partial
from typing import Any

import jax
from jax.experimental.multihost_utils import sync_global_devices

from keepstep.accelerators.vendors import listed_gpus
from keepstep.common import exit_status
from keepstep.common.network.untrusted_peers import cut_untrusted_peers
from keepstep.frameworks.gpu_presence import read_gpu_assignment, require_gpus
from keepstep.frameworks.jax.compilation_cache import use_job_cache
from keepstep.patches.jax import COMPILE_CACHE, GLOO_INTERFACE, GPU_CHECK, JOIN
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.rank_config import read_environment

# For JAX's time limits, which would abort the healthy ranks; the job's own limits apply instead.
NEVER_S = 7 * 24 * 3600
POLL_S = 0.005
POLL_LIMIT_S = 30.0
HEARTBEAT_S = 10  # of older versions, which count missing heartbeats
_NO_LIMITS = {
    **dict.fromkeys(
        ("initialization_timeout", "heartbeat_timeout_seconds", "shutdown_timeout_seconds"), NEVER_S
    ),
    **dict.fromkeys(
        ("service_max_missing_heartbeats", "client_max_missing_heartbeats"), NEVER_S // HEARTBEAT_S
    ),
}
_CPU_COLLECTIVES = "jax_cpu_collectives_implementation"


def _state() -> Any:
    return jax._src.distributed.global_state


def has_joined() -> bool:
    """Stand in for ``jax.distributed.is_initialized``, which JAX 0.5.0 lacks."""
    if hasattr(jax.distributed, "is_initialized"):
        return bool(jax.distributed.is_initialized())
    return _state().client is not None


def _check_version() -> None:
    JOIN.check(jax=jax)
    JOIN.check(global_state=_state())


def choose_rank_gpus(local_rank: int, local_world_size: int, visible: str) -> list[int] | None:
    """Return a rank's share of the GPUs in ``visible``, a list with commas, by position.

    None means all.
    """
    if local_world_size == 1:
        return None
    count = len(visible.split(",")) if visible else local_world_size
    each = max(1, count // local_world_size)
    return [(local_rank * each + i) % count for i in range(each)]


def join_ranks(**given: Any) -> None:
    """Join the other ranks, unless that is done.

    ``given`` are the script's arguments for ``jax.distributed.initialize``.
    """
    environment = read_environment()
    place = environment.place
    _check_version()
    COMPILE_CACHE.attempt(use_job_cache)
    if has_joined() or (place.world_size == 1 and "coordinator_address" not in given):
        return
    options: dict[str, Any] = {"num_processes": place.world_size, "process_id": place.rank}
    if "JAX_LOCAL_DEVICE_IDS" not in os.environ:
        options["local_device_ids"] = choose_rank_gpus(
            place.local_rank, place.local_world_size, listed_gpus(os.environ)
        )
    ours = (
        os.environ.get("JAX_COORDINATOR_ADDRESS")
        or f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
    )
    if given.get("coordinator_address", ours) == ours:
        # By default, JAX listens on all addresses.
        options["coordinator_address"] = options["coordinator_bind_address"] = ours
        if place.rank > 0:
            _wait_for_listener(ours)
    # Slurm's variables describe the node, not this rank.
    options |= given | {"cluster_detection_method": "deactivate"}
    initialize = partial(type(_state()).initialize, _state())  # without our wrapper
    if environment.shm:
        options |= {
            name: limit
            for name, limit in _NO_LIMITS.items()
            if name in inspect.signature(initialize).parameters
        }
    _configure_gloo()
    with cut_untrusted_peers("JAX's coordination service"):
        initialize(**options)
    if threading.current_thread() is threading.main_thread():
        # JAX's preemption service has taken SIGTERM. We cannot turn it off, because Orbax needs it.
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM) or signal.SIG_DFL)
        # JAX aborts when rank 0 dies. Python's stacks would push that reason out of the log lines
        # by which KeepStep assigns blame.
        signal.signal(signal.SIGABRT, signal.SIG_DFL)


def _configure_gloo() -> None:
    # The default of early versions.
    if jax.config.values.get(_CPU_COLLECTIVES, "") in (None, "none"):
        jax.config.update(_CPU_COLLECTIVES, "gloo")
    interfaces = os.environ.get("GLOO_SOCKET_IFNAME")
    if not interfaces:
        return

    def on_interface(make: Any, *args: Any, **options: Any) -> Any:
        # JAX would use the address of the host name.
        return make(*args, **{"interface": interfaces.split(",")[0]} | options)

    jaxlib = sys.modules["jaxlib"]
    try:
        GLOO_INTERFACE.check(jaxlib=jaxlib)
        GLOO_INTERFACE.wrap(jaxlib.xla_client._xla, make_gloo_tcp_collectives=on_interface)
    except PatchMismatch as mismatch:
        GLOO_INTERFACE.report_failure(mismatch)


def connect_devices() -> None:
    """Open gloo's connections now.

    JAX allows 30 s for that in the first collective, too little if only one rank has to compile it.
    """
    if jax.process_count() > 1 and jax.default_backend() == "cpu":
        _state().client.wait_at_barrier("keepstep/connect", NEVER_S * 1000)
        sync_global_devices("keepstep/connect")


def _wait_for_listener(address: str) -> None:
    """Wait for rank 0, because JAX pauses for a second after a refused connection."""
    host, _, port = address.rpartition(":")
    deadline = time.monotonic() + POLL_LIMIT_S
    while time.monotonic() < deadline:
        with (
            contextlib.suppress(OSError),
            socket.create_connection((host.strip("[]"), int(port)), timeout=1),
        ):
            return
        time.sleep(POLL_S)


def _initialize(initialize: Any, /, *args: Any, **options: Any) -> None:
    if read_environment().launched:
        given = inspect.signature(initialize).bind(*args, **options).arguments
        join_ranks(**{name: value for name, value in given.items() if value is not None})
    else:
        initialize(*args, **options)


def _initialize_unguarded(
    mismatch: PatchMismatch, initialize: Any, /, *args: Any, **options: Any
) -> None:
    JOIN.report_failure(mismatch)
    initialize(*args, **options)


def _shutdown(shutdown: Any) -> None:
    """Leave the shutdown to the exit handlers if the script is failing, as in a ``finally`` block.

    See ``_exit_if_failed``.
    """
    error = sys.exc_info()[1]
    if (
        error is None
        or (isinstance(error, SystemExit) and not error.code)
        or not read_environment().launched
    ):
        shutdown()


class _RecordedExit(SystemExit):
    """Records the exit code of a script that our launcher does not run itself, such as one behind a
    shell.
    """

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        # The interpreter asks, so the script has not caught it.
        if name == "code" and value and sys._getframe().f_back is None:
            exit_status.mark_failed(value if isinstance(value, int) else 1)
        return value


def _exit(leave: Any, code: Any = None, /) -> None:
    if code and has_joined() and threading.current_thread() is threading.main_thread():
        raise _RecordedExit(code)
    leave(code)


def _exit_if_failed() -> None:
    """Skip JAX's exit handler after a failure.

    It waits for the other ranks, while they wait for this one.
    """
    code = exit_status.exit_code or int(hasattr(sys, "last_value"))
    if code and has_joined():
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


class CoordinationStore:
    """A ``KeyValueStore`` in the coordination service of JAX, which runs in rank 0."""

    def set(self, key: str, value: str) -> None:
        self._client().key_value_set(key, value, allow_overwrite=True)

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        """Return the value, or ``expected`` if there is none."""
        try:
            return bytes(self._client().key_value_try_get_bytes(key))
        except RuntimeError as error:
            if "NOT_FOUND" not in str(error):
                raise
            return expected.encode()

    def _client(self) -> Any:
        if not has_joined():
            raise RuntimeError("the script has called jax.distributed.shutdown")
        return _state().client


def install_hooks() -> None:
    GPU_CHECK.attempt(check_at_first_use)
    try:
        _check_version()
    except PatchMismatch as mismatch:
        JOIN.wrap(jax.distributed, initialize=partial(_initialize_unguarded, mismatch))
        return
    JOIN.wrap(_state(), initialize=_initialize, shutdown=_shutdown)
    JOIN.wrap(sys, exit=_exit)
    atexit.register(_exit_if_failed)  # runs after the script's handlers, and before that of JAX


def check_at_first_use() -> None:
    """Check the GPUs when JAX starts its backends.

    Any earlier would start them before the script can configure them.
    """
    GPU_CHECK.check(jax=jax)
    original = jax._src.xla_bridge.backends

    def checked() -> Any:
        backends = original()
        if read_gpu_assignment() is not None:
            # Else the user has chosen, and JAX raises an error by itself.
            if not jax.config.jax_platforms:
                seen = sum(
                    backend.local_device_count()
                    for name, backend in backends.items()
                    if name != "cpu"
                )
                require_gpus("JAX", seen, shares=read_environment().place.local_world_size)
            undo.close()
        return backends

    # ``wrap`` would swallow the error about missing GPUs.
    undo = GPU_CHECK.replace(jax._src.xla_bridge, backends=checked)


install_hooks()
