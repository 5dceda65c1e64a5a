"""Starts JAX in a rank, also in scripts that never import KeepStep. Importing it adds the hooks.

``jax.distributed.initialize()`` finds the other ranks without arguments. KeepStep alone decides
when a rank has failed and what SIGTERM means. If the hooks do not fit the installed version, JAX
works as it does alone, and the job gets a warning.

The job also gets a compilation cache, so that a restart does not compile again. JAX's own does not
suit ranks that get killed. It writes entries in place and never replaces a torn one. And only rank
0 writes, although the entries differ by rank on CPUs, and nodes may not share a folder.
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
import uuid
import warnings
import zlib
from functools import partial
from pathlib import Path
from typing import Any

import jax
from jax.experimental.multihost_utils import sync_global_devices

from keepstep.common import training_exit
from keepstep.common.untrusted_peers import cut_untrusted_peers
from keepstep.frameworks.gpu_presence import read_gpu_assignment, require_gpus
from keepstep.patches.jax import COMPILE_CACHE, GLOO_INTERFACE, GPU_CHECK, JOIN
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.node_files import write_atomically
from keepstep.protocol.rank_config import read_environment
from keepstep.system.accelerators.vendors import listed_gpus
from keepstep.system.nfs import revalidate

MAX_BYTES = 2 << 30  # a script with ever new shapes must not fill the storage
CHECKSUM_BYTES = 4


class CompilationCache:
    """One file per entry, which appears whole or not at all.

    It starts with a checksum, because JAX's zstd format has none.
    """

    def __init__(self, folder: Path, max_bytes: int = MAX_BYTES, writers: int = 1) -> None:
        self._path = folder  # JAX reads this attribute
        self._max_bytes = max_bytes
        self._writers = writers
        # This process's share of the bytes that were free at its first write.
        self._bytes_left: int | None = None

    def get(self, key: str) -> bytes | None:
        """Return an entry; None if it is missing or damaged."""
        try:
            # GPUs may deadlock if only some nodes find an entry.
            stored = revalidate(self._path / key).read_bytes()
        except OSError:
            return None
        value = stored[CHECKSUM_BYTES:]
        return value if stored.startswith(_checksum(value)) else None

    def put(self, key: str, value: bytes) -> None:
        """Add or replace an entry, unless the cache is full. Raises OSError."""
        value = _checksum(value) + value
        self._path.mkdir(exist_ok=True)
        # Measure the folder only once. The free bytes are divided among all processes that write
        # different entries, so that together they keep the limit.
        if self._bytes_left is None:
            free_bytes = self._max_bytes
            for path in self._path.iterdir():
                with contextlib.suppress(FileNotFoundError):  # another rank has just renamed it
                    free_bytes -= path.stat().st_size
            self._bytes_left = free_bytes // self._writers
        if len(value) > self._bytes_left:
            return
        # The draft has a unique name, because several ranks may write the same key at once.
        draft = self._path / f".{uuid.uuid4().hex}"
        try:
            write_atomically(self._path / key, value, draft=draft)
            self._bytes_left -= len(value)
        finally:
            draft.unlink(missing_ok=True)


def _checksum(value: bytes) -> bytes:
    return zlib.crc32(value).to_bytes(CHECKSUM_BYTES, "big")


def use_job_cache() -> None:
    """Cache all compiled functions in the job's folder, unless the user has chosen another one.

    We replace JAX's file cache with ``CompilationCache``, and let every rank write to it. Both
    wrappers check the folder again at each call, because the script may choose its own later.
    """
    folder = os.environ.get("KEEPSTEP_CACHE_DIR")
    if not folder or jax.config.jax_compilation_cache_dir:
        return
    COMPILE_CACHE.check(jax=jax)

    def get_file_cache(open_cache: Any, path: str) -> Any:
        if path != folder:  # the script has chosen its own
            return open_cache(path)
        # On CPUs, each rank has other entries. On GPUs, all write the same ones.
        writers = jax.process_count() if jax.default_backend() == "cpu" else 1
        return CompilationCache(Path(path), writers=writers), path

    def write(original: Any, *args: Any, **options: Any) -> None:
        chosen = _write_on_any_rank if jax.config.jax_compilation_cache_dir == folder else original
        chosen(*args, **options)

    COMPILE_CACHE.wrap(jax._src.compilation_cache, get_file_cache=get_file_cache)
    COMPILE_CACHE.wrap(jax._src.compiler, _cache_write=write)
    jax.config.update("jax_compilation_cache_dir", folder)


def _write_on_any_rank(
    key: str, seconds: float, name: str, backend: Any, executable: Any, host_callbacks: Any = ()
) -> None:
    """Stand in for JAX's ``_cache_write``, which writes a compiled program only on rank 0."""
    # Do not cache a program that calls back into Python, because the callbacks' addresses are valid
    # in this process only. Newer versions of JAX bind the callbacks on loading instead.
    if host_callbacks:
        return
    try:
        jax._src.compilation_cache.put_executable_and_time(
            key, name, executable, backend, int(seconds)
        )
    except Exception as error:
        warnings.warn(
            f"keepstep: Cannot cache {name} ({error}). A restart will compile it again",
            stacklevel=1,
        )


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


def _get_global_state() -> Any:
    """Return JAX's private object that holds the client of its coordination service."""
    return jax._src.distributed.global_state


def has_joined() -> bool:
    """Stand in for ``jax.distributed.is_initialized``, which JAX 0.5.0 lacks."""
    if hasattr(jax.distributed, "is_initialized"):
        return bool(jax.distributed.is_initialized())
    return _get_global_state().client is not None


def _check_version() -> None:
    JOIN.check(jax=jax)
    JOIN.check(global_state=_get_global_state())


def choose_rank_gpus(local_rank: int, local_world_size: int, visible: str) -> list[int] | None:
    """Return the positions of a rank's share of the GPUs, or None if it gets all of them.

    ``visible`` lists the job's GPUs on this node, separated by commas.
    """
    if local_world_size == 1:
        return None
    # Without a list, assume one GPU per rank.
    gpu_count = len(visible.split(",")) if visible else local_world_size
    # With fewer GPUs than ranks, each rank gets one, and the positions wrap around.
    gpus_per_rank = max(1, gpu_count // local_world_size)
    return [(local_rank * gpus_per_rank + i) % gpu_count for i in range(gpus_per_rank)]


def join_ranks(**given: Any) -> None:
    """Join the other ranks through ``jax.distributed``, unless that is done.

    ``given`` are the script's arguments for ``jax.distributed.initialize``. They win over those
    that we derive from the job. A job with one rank joins only if the script gives an address.
    """
    config = read_environment()
    position = config.position
    _check_version()
    # Do this before the early return, because a single rank needs the cache too.
    COMPILE_CACHE.attempt(use_job_cache)
    is_alone = position.world_size == 1 and "coordinator_address" not in given
    if has_joined() or is_alone:
        return

    options: dict[str, Any] = {"num_processes": position.world_size, "process_id": position.rank}
    if "JAX_LOCAL_DEVICE_IDS" not in os.environ:
        options["local_device_ids"] = choose_rank_gpus(
            position.local_rank, position.local_world_size, listed_gpus(os.environ)
        )
    job_address = (
        os.environ.get("JAX_COORDINATOR_ADDRESS")
        or f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
    )
    # Unless the script has chosen another address, rank 0 listens at the job's.
    if given.get("coordinator_address", job_address) == job_address:
        options["coordinator_address"] = job_address
        options["coordinator_bind_address"] = job_address  # by default, JAX listens on all
        if position.rank > 0:
            _wait_for_listener(job_address)
    options.update(given)
    # Do not let JAX detect a cluster: Slurm's variables describe the node, not this rank.
    options["cluster_detection_method"] = "deactivate"

    # Take the method from the class, because our wrapper is on the object.
    initialize = partial(type(_get_global_state()).initialize, _get_global_state())
    # An agent watches this rank and applies the job's time limits, so lift those of JAX. Their
    # names depend on its version.
    if config.shm:
        supported = inspect.signature(initialize).parameters
        options |= {name: limit for name, limit in _NO_LIMITS.items() if name in supported}
    _configure_gloo()
    # Afterward, disconnect any process outside the job that has reached the new port.
    with cut_untrusted_peers("JAX's coordination service"):
        initialize(**options)
    _take_back_signals()


def _take_back_signals() -> None:
    """Set the handlers of SIGTERM and SIGABRT after JAX's initialization, if this thread can."""
    if threading.current_thread() is not threading.main_thread():
        return
    # JAX's preemption service has taken SIGTERM in native code. Python still knows the earlier
    # handler, so install that again. We cannot turn the service off, because Orbax needs it.
    signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM) or signal.SIG_DFL)
    # JAX aborts when rank 0 dies, and prints why. KeepStep reads that in the last log lines to
    # assign blame. A handler that prints Python's stacks would push it out of those lines.
    signal.signal(signal.SIGABRT, signal.SIG_DFL)


def _configure_gloo() -> None:
    """Use gloo for collectives on CPUs, on the first network interface in GLOO_SOCKET_IFNAME."""
    # Early versions have no collectives on CPUs by default.
    if jax.config.values.get(_CPU_COLLECTIVES, "") in (None, "none"):
        jax.config.update(_CPU_COLLECTIVES, "gloo")
    interfaces = os.environ.get("GLOO_SOCKET_IFNAME")
    if not interfaces:
        return

    def on_interface(make_collectives: Any, *args: Any, **options: Any) -> Any:
        # JAX would use the address of the host name.
        options.setdefault("interface", interfaces.split(",")[0])
        return make_collectives(*args, **options)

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
        _get_global_state().client.wait_at_barrier("keepstep/connect", NEVER_S * 1000)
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


def _initialize_in_job(initialize: Any, /, *args: Any, **options: Any) -> None:
    """Wrap JAX's ``initialize``: in a launched rank, fill in what the script has left out."""
    if read_environment().launched:
        given = inspect.signature(initialize).bind(*args, **options).arguments
        join_ranks(**{name: value for name, value in given.items() if value is not None})
    else:
        initialize(*args, **options)


def _initialize_unguarded(
    mismatch: PatchMismatch, initialize: Any, /, *args: Any, **options: Any
) -> None:
    """Wrap ``initialize`` of a version that our hooks do not fit: only warn, and call it."""
    JOIN.report_failure(mismatch)
    initialize(*args, **options)


def _shutdown_unless_failing(shutdown: Any) -> None:
    """Wrap JAX's ``shutdown``, and skip it while the script is failing, as in a ``finally`` block.

    It would wait for the other ranks, while they wait for this one. ``_exit_if_failed`` then ends
    the process.
    """
    error = sys.exc_info()[1]
    is_clean_exit = isinstance(error, SystemExit) and not error.code
    if error is None or is_clean_exit or not read_environment().launched:
        shutdown()


def _exit_if_failed() -> None:
    """After a failure, end the process at once, before JAX's exit handler runs.

    That handler would wait for the other ranks, while they wait for this one in a collective.
    """
    code = training_exit.exit_code
    if not code and hasattr(sys, "last_value"):  # Python sets that for an uncaught exception
        code = 1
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
        """Return the key's value without waiting, or ``expected`` if it has none.

        Despite its name, this never writes, and ignores ``desired``. ``KeyValueStore`` has this
        method because in torch's stores, ``get`` would block until the key exists.
        """
        try:
            return bytes(self._client().key_value_try_get_bytes(key))
        except RuntimeError as error:
            if "NOT_FOUND" not in str(error):
                raise
            return expected.encode()

    def _client(self) -> Any:
        if not has_joined():
            raise RuntimeError("the script has called jax.distributed.shutdown")
        return _get_global_state().client


def install_hooks() -> None:
    """Hook JAX's start and shutdown. If its version does not fit, only warn when it starts."""
    GPU_CHECK.attempt(check_at_first_use)
    try:
        _check_version()
    except PatchMismatch as mismatch:
        JOIN.wrap(jax.distributed, initialize=partial(_initialize_unguarded, mismatch))
        return
    JOIN.wrap(_get_global_state(), initialize=_initialize_in_job, shutdown=_shutdown_unless_failing)
    JOIN.wrap(sys, exit=training_exit.exit_and_record)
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
            # If the user has chosen the platforms, JAX raises an error by itself.
            if not jax.config.jax_platforms:
                gpu_count = sum(
                    backend.local_device_count()
                    for name, backend in backends.items()
                    if name != "cpu"
                )
                require_gpus("JAX", gpu_count, shares=read_environment().position.local_world_size)
            undo.close()  # check only once
        return backends

    # Use ``replace``, because ``wrap`` would treat the error about missing GPUs as a failure of the
    # patch, and swallow it.
    undo = GPU_CHECK.replace(jax._src.xla_bridge, backends=checked)


install_hooks()
