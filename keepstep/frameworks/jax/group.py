"""Makes ``jax.distributed`` work under KeepStep, also in scripts that never import KeepStep. Importing this module installs the hooks.

``initialize()`` finds the other ranks without arguments. KeepStep alone decides when a rank has failed and what SIGTERM means.
JAX has no public hooks for this, so keepstep[jax] allows only the version that we test.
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
from typing import Any, NoReturn

import jax
from jax._src import distributed
from jax._src.lib import _jax
from jax.experimental.multihost_utils import sync_global_devices

import keepstep.run
from keepstep.accelerators.vendors import listed_gpus
from keepstep.frameworks.jax.cache import use_job_cache
from keepstep.frameworks.jax.gpus import check_at_first_use
from keepstep.protocol.rank_config import read_environment
from keepstep.rank.strangers import cutting_strangers

NEVER_S = 7 * 24 * 3600  # for JAX's time limits, which would abort the healthy ranks; the job's own limits apply instead
POLL_S = 0.005
POLL_LIMIT_S = 30.0
_jax_initialize = distributed.global_state.initialize
_jax_shutdown = distributed.global_state.shutdown
_sys_exit = sys.exit


def gpus_of(local_rank: int, local_world_size: int, visible: str) -> list[int] | None:
    """Return a rank's share of the GPUs in ``visible``, a list with commas, by position. None means all."""
    if local_world_size == 1:
        return None
    count = len(visible.split(",")) if visible else local_world_size
    each = max(1, count // local_world_size)
    return [(local_rank * each + i) % count for i in range(each)]


def join(**given: Any) -> None:
    """Join the other ranks, unless that is done. ``given`` are the script's arguments for ``jax.distributed.initialize``."""
    environment = read_environment()
    place = environment.place
    use_job_cache()
    if distributed.is_initialized() or (place.world_size == 1 and "coordinator_address" not in given):
        return
    options: dict[str, Any] = {"num_processes": place.world_size, "process_id": place.rank}
    if "JAX_LOCAL_DEVICE_IDS" not in os.environ:
        options["local_device_ids"] = gpus_of(place.local_rank, place.local_world_size, listed_gpus(os.environ))
    ours = os.environ.get("JAX_COORDINATOR_ADDRESS") or f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
    if given.get("coordinator_address", ours) == ours:
        options["coordinator_address"] = options["coordinator_bind_address"] = ours  # by default, JAX listens on all addresses
        if place.rank > 0:
            _wait_for_listener(ours)
    options |= given | {"cluster_detection_method": "deactivate"}  # Slurm's variables describe the node, not this rank
    if environment.shm:
        options |= dict.fromkeys(("initialization_timeout", "heartbeat_timeout_seconds", "shutdown_timeout_seconds"), NEVER_S)
    if interface := os.environ.get("GLOO_SOCKET_IFNAME"):  # JAX would use the address of the host name
        _jax.make_gloo_tcp_collectives = partial(_jax.make_gloo_tcp_collectives, interface=interface.split(",")[0])
    with cutting_strangers("JAX's coordination service"):
        _jax_initialize(**options)
    if threading.current_thread() is threading.main_thread():
        # JAX's preemption service has taken SIGTERM. We cannot turn it off, because Orbax needs it.
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM) or signal.SIG_DFL)
        # JAX aborts when rank 0 dies. Python's stacks would push that reason out of the log lines by which KeepStep assigns blame.
        signal.signal(signal.SIGABRT, signal.SIG_DFL)


def connect_devices() -> None:
    """Open gloo's connections now. JAX allows 30 s for that in the first collective, too little if only one rank has to compile it."""
    if jax.process_count() > 1 and jax.default_backend() == "cpu":
        distributed.global_state.client.wait_at_barrier("keepstep/connect", NEVER_S * 1000)
        sync_global_devices("keepstep/connect")


def _wait_for_listener(address: str) -> None:
    """Wait for rank 0, because JAX pauses for a second after a refused connection."""
    host, _, port = address.rpartition(":")
    deadline = time.monotonic() + POLL_LIMIT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection((host.strip("[]"), int(port)), timeout=1):
            return
        time.sleep(POLL_S)


def _initialize(*args: Any, **options: Any) -> None:
    if read_environment().launched:
        given = inspect.signature(_jax_initialize).bind(*args, **options).arguments
        join(**{name: value for name, value in given.items() if value is not None})
    else:
        _jax_initialize(*args, **options)


def _shutdown() -> None:
    """Leave the shutdown to the exit handlers if the script is failing, as in a ``finally`` block. See ``_exit_if_failed``."""
    error = sys.exc_info()[1]
    if error is None or (isinstance(error, SystemExit) and not error.code) or not read_environment().launched:
        _jax_shutdown()


class _Exit(SystemExit):
    """Records the exit code of a script that our launcher does not run itself, such as one behind a shell."""

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "code" and value and sys._getframe().f_back is None:  # the interpreter asks, so the script has not caught it
            keepstep.run.mark_failed(value if isinstance(value, int) else 1)
        return value


def _exit(code: Any = None, /) -> NoReturn:
    if code and distributed.is_initialized() and threading.current_thread() is threading.main_thread():
        raise _Exit(code)
    _sys_exit(code)


def _exit_if_failed() -> None:
    """Skip JAX's exit handler after a failure. It waits for the other ranks, while they wait for this one."""
    code = keepstep.run.exit_code or int(hasattr(sys, "last_value"))
    if code and distributed.is_initialized():
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


class CoordinationStore:
    """A ``Store`` in the coordination service of JAX, which runs in rank 0."""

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
        if not distributed.is_initialized():
            raise RuntimeError("the script has called jax.distributed.shutdown")
        return distributed.global_state.client


distributed.global_state.initialize = _initialize
distributed.global_state.shutdown = _shutdown
sys.exit = _exit
check_at_first_use()
atexit.register(_exit_if_failed)  # runs after the script's handlers, and before that of JAX
