"""Runs one node of a Ray cluster of several machines, in the foreground.

Its processes end with this one. So whatever supervises this process, such as systemd or Slurm,
controls the whole node.

To "drain" the node is to announce its shutdown and wait until its jobs have saved or moved.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from orchestrator.adapters.ray import tls
from orchestrator.adapters.ray.cluster import capacity, node_processes
from orchestrator.adapters.ray.cluster.node_drain import NodeDrain, read_drain_seconds
from orchestrator.adapters.ray.cluster.session_folder import SessionFolder
from orchestrator.adapters.ray.existing_cluster import check_reachable
from orchestrator.adapters.ray.session import ray_environment
from orchestrator.errors import Unavailable
from workers.system import ray_tls
from workers.system.private_files import make_private

if TYPE_CHECKING:
    from ray._private.node import Node

CHECK_INTERVAL_S = 0.5
OBJECT_STORE_BYTES = 200 * 1024**2  # small, because /dev/shm is for snapshots
SESSIONS = "session_2*"  # Ray's folders, one for each start


@dataclass(frozen=True)
class MachineOptions:
    """What this machine offers, and how others reach it.

    None: all that this process may use, but only 80 % of that memory.

    ``name``: of its node; None: the host's name. Raises SettingsError if it is invalid.
    ``temp_dir``: folder for Ray's files; None: a new one, removed at the end.
    """

    address: str | None = None
    cpus: int | None = None
    gpus: int | None = None
    memory_gb: float | None = None
    temp_dir: Path | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    name: str | None = None

    def __post_init__(self) -> None:
        if self.name is not None:
            capacity.check_name(self.name)


@dataclass(frozen=True)
class OfferedResources:
    """What a running node offers to jobs."""

    name: str
    cpus: int
    gpus: int
    memory_gb: float


def run_ray_node(
    machine: MachineOptions,
    stop: threading.Event,
    ready: Callable[[str, OfferedResources], None],
    say: Callable[[str], None],
    head: str | None = None,
    port: int = 0,
) -> None:
    """Run a node until ``stop`` is set or one of Ray's processes ends.

    After ``stop``, drain the node. Raise Unavailable if a process has ended, or if the cluster
    cannot be reached.

    ``head``: host:port of the cluster to join; None: this node is the head of a new one, at
    ``port``. ``ready`` gets the cluster's address once the node runs. ``say`` prints a line.
    """
    drain_s = read_drain_seconds()
    if head is not None:
        check_reachable(head)
    defaults = ray_environment(token=None)
    # The wait time is the limit for one check of whether the raylet has registered.
    defaults |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_raylet_start_wait_time_s": "5"}
    for name, value in defaults.items():
        os.environ.setdefault(name, value)  # before Ray is imported
    dead_processes = []
    with _prepare_ray_folder(machine.temp_dir) as temp_dir:
        tls.prepare_process(
            head, machine.address, temp_dir.with_name("worker.pem" if head else "head.pem")
        )
        node = _start_node(machine, str(temp_dir), head, port)
        try:
            folder = SessionFolder(temp_dir.parent, Path(node.get_session_dir_path()))
            ready(node.gcs_address, _read_offer(machine, node))
            while not stop.wait(CHECK_INTERVAL_S):
                dead_processes = node.dead_processes()
                if dead_processes:
                    break
                folder.tend()  # undo the work of cleaners of /tmp, and trim Ray's logs
            if not dead_processes:
                # Ray's processes block SIGINT, so the first Ctrl-C has spared them. Another one
                # ends the drain.
                signal.signal(signal.SIGINT, lambda number, _: sys.exit(128 + number))
                NodeDrain(node, drain_s, say).run()
        finally:
            node.kill_all_processes(check_alive=False, allow_graceful=True)
    if not dead_processes:
        return
    kind, process = dead_processes[0]
    # A temporary folder is gone by now.
    log = f"; its log is in {node.get_logs_dir_path()}" if machine.temp_dir else ""
    raise Unavailable(f"ray: {kind} ended with exit code {process.returncode}{log}")


def _read_offer(machine: MachineOptions, node: Node) -> OfferedResources:
    resources = node.get_resource_and_label_spec()
    return OfferedResources(
        machine.name or capacity.machine_name(),
        int(resources.num_cpus),
        int(resources.num_gpus),
        round(resources.memory / 2**30, 1),
    )


def _start_node(machine: MachineOptions, temp_dir: str, head: str | None, port: int) -> Node:
    """Start this machine's Ray node, or a head at ``port`` if ``head`` is None.

    Raises Unavailable.
    """
    from ray._private import services

    # Patch Ray, so that the raylet starts without the helper processes that we don't need.
    node_processes.prepare_raylets()
    address = machine.address or services.get_node_ip_address(head)
    # Unless the user has set an amount, offer jobs 80 % of the memory that this process may use.
    memory_bytes = (
        capacity.usable_memory() * 0.8 if machine.memory_gb is None else machine.memory_gb * 2**30
    )
    cluster_options = {"gcs_server_port": port} if head is None else {"gcs_address": head}
    try:
        return node_processes.start_ray_node(
            outlives_us=False,
            node_ip_address=address,
            node_name=machine.name or capacity.machine_name(),
            num_cpus=capacity.usable_cpus() if machine.cpus is None else machine.cpus,
            num_gpus=machine.gpus,
            memory=int(memory_bytes),
            object_store_memory=OBJECT_STORE_BYTES,
            temp_dir=temp_dir,
            labels=dict(machine.labels),
            **cluster_options,
        )
    except Unavailable:
        raise
    except Exception as error:  # Ray raises plain ones too
        # With TLS, the check of the head's certificate has already compared the token.
        hint = "" if ray_tls.is_enabled() else ". RAY_AUTH_TOKEN must be the same as on the head"
        raise Unavailable(f"ray: this node did not start: {error}{hint}") from error


@contextmanager
def _prepare_ray_folder(chosen: Path | None) -> Iterator[Path]:
    """Yield the folder for Ray's files: a temporary one, or one inside ``chosen``.

    Ray makes its folder writable for all users, so we put it into a parent that they cannot enter.
    Of earlier starts in ``chosen``, only the logs of the last one stay. Raises Unavailable if the
    folder cannot be used.
    """
    if chosen is None:
        with tempfile.TemporaryDirectory(
            prefix="keepstep-", dir="/tmp", ignore_cleanup_errors=True
        ) as parent:
            yield Path(parent) / "ray"
        return
    try:
        chosen.mkdir(parents=True, exist_ok=True)
        make_private(chosen / "private")
    except OSError as error:
        raise Unavailable(f"--temp-dir: {error}") from error
    for old in sorted((chosen / "private" / "ray").glob(SESSIONS))[:-1]:
        shutil.rmtree(old, ignore_errors=True)
    for socket in (chosen / "private" / "ray").glob(f"{SESSIONS}/sockets/*"):
        # ``SessionFolder`` replaces a removed socket with a link, which dangles after its process
        # has ended. Ray would take that name for free, and fail to bind it.
        if not socket.exists():
            socket.unlink(missing_ok=True)
    yield chosen / "private" / "ray"
