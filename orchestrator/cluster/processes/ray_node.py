"""Runs one node of a Ray cluster, without the processes that KeepStep doesn't need.

The node's processes end with this one. To "drain" the node is to announce its shutdown and wait
until its jobs have saved or moved.
"""

import json
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orchestrator.cluster import tls
from orchestrator.cluster.processes import capacity
from orchestrator.cluster.processes.node_drain import NodeDrain, read_drain_seconds
from orchestrator.cluster.processes.session_folder import SessionFolder
from orchestrator.cluster.session import ray_environment
from orchestrator.errors import Unavailable
from workers.health.admission import check_versions, local_versions, run_check
from workers.system import ray_tls
from workers.system.private_files import make_private

if TYPE_CHECKING:
    from ray._private.node import Node


# In the cluster's head, so that a machine can rejoin without the server.
VERSIONS_KEY = b"versions"
NAMESPACE = b"keepstep"
# A raylet starts two Python helpers, for metrics and runtime environments. We need neither, and the
# raylet exits if they take longer than 15 s to start, which happens on a busy machine. So `cat`
# replaces them. It ends with the raylet, which holds its standard input.
HELPERS = {
    # The shell ignores the options that the raylet appends.
    "--dashboard_agent_command": "sh -c 'exec cat'",
    "--runtime_env_agent_command": "cat",
    "--metrics-agent-port": "-1",
    "--metrics_export_port": "-1",
    "--runtime_env_agent_port": "-1",
}


def start_ray_node(**parameters: Any) -> Node:
    """Start a Ray node whose processes end with this one, and return it.

    ``parameters`` go to RayParams. Without ``gcs_address``, it is the head of a new cluster.
    Raises RuntimeError if the raylet exits.
    """
    from ray._private.node import Node
    from ray._private.parameter import RayParams

    class MinimalNode(Node):  # type: ignore[misc]
        def start_api_server(self, **_: Any) -> None:
            """Do nothing.

            Ray would start this unused server, and wait for it, even without the dashboard.
            """

        def check_version_info(self) -> None:
            # A machine that joins must also have the versions that the head has published.
            _compare_versions(self)
            super().check_version_info()

        def start_ray_processes(self) -> None:
            """Start the processes and wait for the raylet.

            Ray itself waits 30 s, too short for a slow one and too long for a dead one.
            """
            # The head publishes its versions for machines that join it.
            if self.head:
                self.get_gcs_client().internal_kv_put(
                    VERSIONS_KEY, json.dumps(local_versions()).encode(), True, NAMESPACE
                )
            super().start_ray_processes()
            _wait_for_raylet(self)

    all_parameters = RayParams(
        min_worker_port=0,  # any free port: in Ray's default range, several raylets would collide
        max_worker_port=0,
        include_dashboard=False,
        include_log_monitor=False,  # ranks write their own logs
        no_monitor=True,  # no autoscaler
        **parameters,
    )
    return MinimalNode(
        all_parameters,
        head="gcs_address" not in parameters,
        shutdown_at_exit=False,
        spawn_reaper=True,
    )


def _compare_versions(node: Node) -> None:
    """Raise Unavailable if the head has published other versions than ours."""
    published = node.get_gcs_client().internal_kv_get(VERSIONS_KEY, NAMESPACE)
    if published:
        finding = run_check("versions", check_versions, json.loads(published))
        if not finding.ok:
            raise Unavailable(finding.sentence)


def _wait_for_raylet(node: Node) -> None:
    """Wait until the raylet of ``node`` has registered. Raises RuntimeError if it exits."""
    from ray._private import services

    (raylet,) = node.all_processes["raylet"]
    while raylet.process.poll() is None:
        # ``get_node`` waits a few seconds for the registration, then raises.
        with suppress(RuntimeError):
            services.get_node(node.gcs_address, node.node_id)
            return
    raise RuntimeError(
        f"the raylet of node {node.node_id} ended with exit code {raylet.process.returncode}"
    )


def omit_raylet_helpers() -> None:
    """Make Ray start raylets with ``HELPERS``. Call this once, before ``start_ray_node``."""
    from ray._private import services

    start_process = services.start_ray_process

    def start_without_helpers(
        command: list[str], process_type: str, *rest: Any, **options: Any
    ) -> Any:
        if process_type == "raylet":
            option_names = [word.partition("=")[0] for word in command]
            command = [
                f"{name}={HELPERS[name]}" if name in HELPERS else word
                for name, word in zip(option_names, command, strict=True)
            ]
            command.append("--dashboard_agent_listen_port=-1")
        return start_process(command, process_type, *rest, **options)

    services.start_ray_process = start_without_helpers


CHECK_INTERVAL_S = 1.0
OBJECT_STORE_BYTES = 200 * 1024**2  # small, because /dev/shm is for snapshots
SESSIONS = "session_2*"  # Ray's folders, one for each start
NODE_SETTINGS = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_raylet_start_wait_time_s": "5",  # for one check of whether the raylet has registered
}


@dataclass(frozen=True)
class MachineOptions:
    """What this machine offers, and how others reach it.

    None: all that this process may use, but only 80 % of that memory.

    ``name``: of its node; None: the host's name. Raises SettingsError if it is invalid.
    ``commands``: the operator's check and repair, by the names of their variables.
    """

    address: str | None = None
    cpus: int | None = None
    gpus: int | None = None
    memory_gb: float | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    name: str | None = None
    commands: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.name is not None:
            capacity.check_name(self.name)


@dataclass(frozen=True)
class NodeOptions:
    """How to start a node.

    ``head``: host:port of the cluster to join. None makes this node the head of a new one, at
    ``port``. ``ray_folder``: for Ray's files, in a folder that we close to other users; None: a
    temporary one. ``log``: for Ray's output; None: it goes where ours does. ``variables``:
    additions to the environment of the node and its jobs.
    """

    machine: MachineOptions
    head: str | None = None
    port: int = 0
    ray_folder: Path | None = None
    log: Path | None = None
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class RunningNode:
    """What a node offers to jobs. ``cluster``: host:port of its head."""

    cluster: str
    name: str
    cpus: int
    gpus: int
    memory_gb: float


def run_ray_node(
    options: NodeOptions,
    stop: threading.Event,
    on_running: Callable[[RunningNode], None],
    say: Callable[[str], None],
) -> None:
    """Run a node until ``stop`` is set, and then drain it. A process can do that only once.

    Raises Unavailable if the node cannot start, or if one of Ray's processes ends.
    """
    read_drain_seconds()  # fail now, and not at the drain
    os.environ.update({**options.variables, **options.machine.commands})
    for name, value in (ray_environment(token=None) | NODE_SETTINGS).items():
        os.environ.setdefault(name, value)  # before Ray is imported
    dead_processes = []
    with _prepare_ray_folder(options.ray_folder) as temp_dir:
        pem = temp_dir.with_name("worker.pem" if options.head else "head.pem")
        tls.check_token()
        tls.prepare_process(options.head, options.machine.address, pem)
        node = _start_node(options, temp_dir)
        try:
            folder = SessionFolder(temp_dir.parent, Path(node.get_session_dir_path()))
            on_running(_describe_node(options.machine, node))
            while not stop.wait(CHECK_INTERVAL_S):
                dead_processes = node.dead_processes()
                if dead_processes:
                    break
                folder.tend()  # undo the work of cleaners of /tmp, and trim Ray's logs
            if not dead_processes:
                # Ray's processes block SIGINT, so the first Ctrl-C has spared them. Another one
                # ends the drain.
                signal.signal(signal.SIGINT, lambda number, _: sys.exit(128 + number))
                NodeDrain(node, read_drain_seconds(), say).run()
        finally:
            node.kill_all_processes(check_alive=False, allow_graceful=True)
    if not dead_processes:
        return
    kind, process = dead_processes[0]
    # A temporary folder is gone by now.
    log = f"; its log is in {node.get_logs_dir_path()}" if options.ray_folder else ""
    raise Unavailable(f"ray: {kind} ended with exit code {process.returncode}{log}")


def _describe_node(machine: MachineOptions, node: Node) -> RunningNode:
    resources = node.get_resource_and_label_spec()
    return RunningNode(
        node.gcs_address,
        machine.name or capacity.machine_name(),
        int(resources.num_cpus),
        int(resources.num_gpus),
        round(resources.memory / 2**30, 1),
    )


def _start_node(options: NodeOptions, temp_dir: Path) -> Node:
    from ray._private import services

    omit_raylet_helpers()
    machine = options.machine
    address = machine.address or services.get_node_ip_address(options.head)
    memory_gb = machine.memory_gb or capacity.default_memory_gb()
    role = {"gcs_address": options.head} if options.head else {"gcs_server_port": options.port}
    try:
        return start_ray_node(
            node_ip_address=address,
            node_name=machine.name or capacity.machine_name(),
            num_cpus=capacity.usable_cpus() if machine.cpus is None else machine.cpus,
            num_gpus=machine.gpus,
            memory=int(memory_gb * 2**30),
            object_store_memory=OBJECT_STORE_BYTES,
            temp_dir=str(temp_dir),
            labels=dict(machine.labels),
            **role,
        )
    except Unavailable:
        raise
    except Exception as error:  # Ray raises plain ones too
        # With TLS, the check of the head's certificate has already compared the token.
        hint = "" if ray_tls.is_enabled() else ". RAY_AUTH_TOKEN must be the same as on the head"
        raise Unavailable(f"ray: this node did not start: {error}{hint}") from error


@contextmanager
def _prepare_ray_folder(chosen: Path | None) -> Iterator[Path]:
    """Yield the folder for Ray's files: ``chosen``, or a temporary one.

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
        chosen.parents[1].mkdir(parents=True, exist_ok=True)
        make_private(chosen.parent)
    except OSError as error:
        raise Unavailable(f"ray: cannot use {chosen}: {error}") from error
    for old in sorted(chosen.glob(SESSIONS))[:-1]:
        shutil.rmtree(old, ignore_errors=True)
    for socket in chosen.glob(f"{SESSIONS}/sockets/*"):
        # ``SessionFolder`` replaces a removed socket with a link, which dangles after its process
        # has ended. Ray would take that name for free, and fail to bind it.
        if not socket.exists():
            socket.unlink(missing_ok=True)
    yield chosen
