"""Describes an embedded cluster and its folders, and keeps that record in the state folder."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from pathlib import Path

from orchestrator.cluster.session import ray_environment
from workers.contract.messages import SCHEMA
from workers.system import ray_tls
from workers.system.private_files import replace_private
from workers.system.processes import SHM_ROOT, TMP_ROOT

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
