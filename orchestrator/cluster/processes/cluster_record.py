"""Finds an embedded cluster again: its record in the state folder, and its processes.

Its processes have the variable CLUSTER_MARK with the cluster's id in their environment.

One of them, the guard holder, keeps the "guards" open: sockets that are bound to the server's port,
so that no job can take that port while no server runs.
"""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from pathlib import Path

import psutil

from orchestrator.cluster.session import ray_environment
from orchestrator.errors import Unavailable
from workers.contract.messages import SCHEMA
from workers.system import ray_tls
from workers.system.private_files import replace_private
from workers.system.processes import CLUSTER_MARK, SHM_ROOT, TMP_ROOT, read_variable

RECORD = "cluster.json"
LOG = "cluster.log"
LAST_CLUSTER = "last-cluster.json"  # the record of the cluster that was stopped last
LabelsByNode = Mapping[str, Mapping[str, str]]


@dataclass(frozen=True)
class ClusterRecord:
    """An embedded cluster, as the state folder remembers it."""

    id: str
    address: str  # host:port; empty until it has started
    token: str
    temp_dir: str  # for Ray's files
    nodes: int  # without the head
    gpus_per_node: int | None = 0  # None: the nodes divide all GPUs
    cpus_per_node: int | None = None  # None: all cores, at least 2
    labels: LabelsByNode = field(default_factory=dict)  # by node name
    version: str = ""  # of the KeepStep that started it
    certificate: str = ""  # the path of its PEM file
    # The IP address and port at which other machines join. Without them, it stays on loopback.
    host: str = ""
    port: int = 0
    # The operator's check and repair, by the names of their variables.
    commands: Mapping[str, str] = field(default_factory=dict)

    @property
    def ray_variables(self) -> dict[str, str]:
        """The environment that its processes and drivers must share."""
        tls = ray_tls.tls_variables(Path(self.certificate))
        return ray_environment(self.token, loopback=not self.host) | tls


def own_version() -> str:
    """Return what must be equal in the server and the nodes.

    The schema tells apart the states of development between two releases.
    """
    return f"{version('keepstep')} with schema {SCHEMA}"


def default_size(last: ClusterRecord, is_joinable: bool) -> ClusterRecord:
    """Return the default size of a new cluster, as a record without an id or address.

    That is the size of the ``last`` one, with two exceptions. A cluster that opens to other
    machines (``is_joinable``) for the first time gets one node with all GPUs. A cluster that no
    machine can join needs at least one node of its own.
    """
    size = ClusterRecord(
        id="",
        address="",
        token="",
        temp_dir="",
        nodes=last.nodes,
        gpus_per_node=last.gpus_per_node,
        cpus_per_node=last.cpus_per_node,
        labels=last.labels,
    )
    if not is_joinable:
        return replace(size, nodes=max(1, last.nodes))
    was_joinable = bool(last.host)
    return size if was_joinable else replace(size, nodes=1, gpus_per_node=None)


def cluster_folders(cluster: ClusterRecord) -> tuple[Path, ...]:
    """Return the cluster's folders outside the state folder.

    Their names are random, so no other user can create them first.
    """
    return Path(cluster.temp_dir), cluster_shm_folder(cluster.id), cluster_tmp_folder(cluster.id)


def cluster_shm_folder(cluster_id: str) -> Path:
    """Return the folder of a cluster's snapshots and status pages."""
    return Path(f"/dev/shm/ks-{cluster_id}")


def cluster_tmp_folder(cluster_id: str) -> Path:
    """Return the folder for temporary files of a cluster's ranks."""
    # The path must be short: see workers.system.processes.temporary_folder.
    return Path(tempfile.gettempdir()) / f"ks-{cluster_id}"


def folder_variables(cluster: ClusterRecord) -> dict[str, str]:
    """Return the variables that tell the cluster's processes where its folders are."""
    return {
        SHM_ROOT: str(cluster_shm_folder(cluster.id)),
        TMP_ROOT: str(cluster_tmp_folder(cluster.id)),
    }


def load_cluster(state_dir: Path) -> ClusterRecord | None:
    try:
        return ClusterRecord(**json.loads((state_dir / RECORD).read_text()))
    except FileNotFoundError:
        return None


def load_last_cluster(state_dir: Path) -> ClusterRecord:
    """Return the newest cluster that did start, lost or stopped.

    If there was none, return one of the default size.
    """
    # A lost cluster still has its record. It has an address only if it did start.
    lost = load_cluster(state_dir)
    if lost is not None and lost.address:
        return lost
    with suppress(FileNotFoundError, ValueError, TypeError):
        return ClusterRecord(**json.loads((state_dir / LAST_CLUSTER).read_text()))
    return ClusterRecord(id="", address="", token="", temp_dir="", nodes=1)


def save_cluster(state_dir: Path, cluster: ClusterRecord) -> None:
    """Replace the record atomically. Only its owner can read it, because it holds the token."""
    replace_private(state_dir / RECORD, json.dumps(asdict(cluster)).encode())


GUARD_MARK = "KEEPSTEP_PORT_GUARD"  # set on the process that holds the guards of the server's port
KILL_INTERVAL_S = 0.1
HEAD_PROCESSES = {"gcs_server", "raylet"}


def find_head(cluster: ClusterRecord) -> dict[str, psutil.Process]:
    """Return the running processes of Ray's head, by name: "gcs_server" and "raylet".

    The cluster is lost if either of them is missing.
    """
    head_processes = {}
    for process in list_own_processes(cluster):
        command = read_command_line(process)
        name = Path(command[0]).name if command else ""
        if name == "gcs_server" or (name == "raylet" and "--head" in command):
            head_processes[name] = process
    return head_processes


def hold_guards(cluster: ClusterRecord, guards: Sequence[int]) -> None:
    """Keep the sockets that guard the server's port open for as long as the cluster runs.

    A new sleeping process inherits the descriptors ``guards``. Only then do we kill the holder that
    the previous server has left, so the port is never unguarded. Raises Unavailable.
    """
    previous = list_guard_holders(cluster)
    try:
        subprocess.check_call(
            # The shell exits at once, and leaves ``sleep`` behind as a daemon.
            ["sh", "-c", "sleep infinity </dev/null >/dev/null 2>&1 &"],
            pass_fds=guards,
            cwd="/",
            env={
                "PATH": os.environ.get("PATH", os.defpath),
                CLUSTER_MARK: cluster.id,
                GUARD_MARK: "1",
            },
            start_new_session=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        raise Unavailable(f"port: cannot start the process that reserves it ({error})") from error
    kill_all(previous)


def list_guard_holders(cluster: ClusterRecord) -> set[psutil.Process]:
    return {
        process for process in list_own_processes(cluster) if read_variable(process.pid, GUARD_MARK)
    }


def kill_all(processes: set[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(processes, timeout=KILL_INTERVAL_S)


def list_cluster_processes(cluster_id: str) -> set[psutil.Process]:
    """Return the living processes with the cluster's mark, and their descendants.

    This process and its ancestors are left out.
    """
    marked: set[psutil.Process] = set()
    for process in psutil.process_iter():
        try:
            if (
                read_variable(process.pid, CLUSTER_MARK) == cluster_id
                and process.status() != psutil.STATUS_ZOMBIE
            ):
                marked |= {process, *process.children(recursive=True)}
        except psutil.NoSuchProcess, psutil.AccessDenied:
            continue
    caller = psutil.Process()
    return marked - {caller, *caller.parents()}


def list_own_processes(cluster: ClusterRecord) -> Iterator[psutil.Process]:
    """Yield the cluster's processes that belong to this Unix user.

    Other users can read the cluster's id from folder names, so they could put its mark on a fake
    Ray process.
    """
    for process in list_cluster_processes(cluster.id):
        with suppress(psutil.NoSuchProcess):
            if process.uids().real == os.getuid():
                yield process


def read_command_line(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
