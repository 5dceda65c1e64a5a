"""The program that starts the head and the nodes of the embedded cluster, and exits.

Each gets a supervisor that outlives it. They are forks, so that Ray is imported only once.

``ray start`` would replace 127.0.0.1 with the address of a network card. That would open Ray's
ports to the network, and break the cluster when a laptop changes its Wi-Fi.
"""

import json
import os
import sys
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from keepstep.client.errors import SettingsError
from orchestrator.cluster.processes import capacity, local_gpus
from orchestrator.cluster.processes.cluster_record import LOG, ClusterRecord, load_cluster
from orchestrator.cluster.processes.node_supervisor import NodeSupervisor, fork_with_reports
from orchestrator.cluster.processes.ray_node import MachineOptions, NodeOptions, RunningNode
from orchestrator.errors import Unavailable
from workers.contract.names import LOOPBACK


def main() -> None:
    """Start the cluster that the state folder ``argv[1]`` records, and print one line of JSON.

    That has the head's ``address``, or a ``refusal`` of the settings, or an ``error``.
    """
    state_dir = Path(sys.argv[1])
    cluster = load_cluster(state_dir)
    assert cluster is not None
    # Ray prints to stdout. Send that to the log, and keep the real stdout for our answer.
    answer_fd = os.dup(1)
    os.dup2(2, 1)
    try:
        answer = {"address": _start_cluster(cluster, state_dir / LOG)}
    except SettingsError as error:
        answer = {"refusal": str(error)}
    except Unavailable as error:
        answer = {"error": str(error)}
    os.write(answer_fd, json.dumps(answer).encode())


def _start_cluster(cluster: ClusterRecord, log: Path) -> str:
    """Return the head's address once all nodes run. Raises SettingsError, Unavailable."""
    import ray._private.node  # noqa: F401

    gpu_variable, usable = (local_gpus.CUDA, None) if cluster.gpus_per_node == 0 else detect_gpus()
    gpus = cluster.gpus_per_node
    if gpus is None:
        gpus = local_gpus.equal_share(usable, cluster.nodes)
    shortage = local_gpus.explain_gpu_shortage(usable, cluster.nodes, gpus)
    if shortage is not None:
        raise SettingsError(shortage)
    # The nodes divide the memory, but each may offer all cores. The head runs only coordinators.
    machine = MachineOptions(
        address=cluster.host or LOOPBACK,
        cpus=cluster.cpus_per_node or max(2, capacity.usable_cpus()),
        gpus=gpus,
        memory_gb=capacity.default_memory_gb() / max(1, cluster.nodes),
    )
    head = NodeOptions(
        replace(machine, name="head", cpus=0, gpus=0),
        port=cluster.port,
        ray_folder=Path(cluster.temp_dir, "ray"),
        log=log,
    )
    address = _await_node(_begin_node(head)).cluster
    starting = []
    for number in range(1, cluster.nodes + 1):
        labels = cluster.labels.get(f"local-{number}", {})
        visible = local_gpus.gpus_of_node(usable, number, gpus)
        node = NodeOptions(
            replace(machine, name=_name_node(cluster, number), labels=labels),
            head=address,
            ray_folder=Path(cluster.temp_dir, f"ray-{number}"),
            log=log,
            variables={gpu_variable: visible} if gpus else {},
        )
        starting.append(_begin_node(node))
    for reports in starting:
        _await_node(reports)
    return address


def _name_node(cluster: ClusterRecord, number: int) -> str:
    """Name a local node. If it is the only one and other machines can join, use the host's name."""
    return capacity.machine_name() if cluster.host and cluster.nodes == 1 else f"local-{number}"


def _begin_node(options: NodeOptions) -> Connection:
    """Start a node's supervisor, and return the pipe on which it reports the first start."""

    def supervise(reports: Connection) -> None:
        def report_once(node: RunningNode) -> None:
            if not reports.closed:
                reports.send(node)
                reports.close()

        say = partial(print, f"{options.machine.name}:", file=sys.stderr)
        NodeSupervisor(options, report_once, say).run()

    _, reports = fork_with_reports(supervise)
    return reports


def _await_node(reports: Connection) -> RunningNode:
    try:
        report: RunningNode | Unavailable = reports.recv()
    except EOFError:
        raise Unavailable("the supervisor of a node has ended") from None
    if isinstance(report, Unavailable):
        raise report
    return report


def detect_gpus() -> tuple[str, list[str] | None]:
    """Return the variable through which Ray assigns this machine's GPUs, and the usable GPUs.

    Also set that variable in our environment.
    """
    from ray._private.accelerators import (
        AMDGPUAcceleratorManager,
        get_accelerator_manager_for_resource,
    )

    vendor = get_accelerator_manager_for_resource("GPU")
    assert vendor is not None
    variable = (
        local_gpus.HIP
        if vendor is AMDGPUAcceleratorManager
        else vendor.get_visible_accelerator_ids_env_var() or local_gpus.CUDA
    )
    found = vendor.get_current_node_num_accelerators()
    usable = local_gpus.usable_gpus(variable, os.environ, found)
    if usable is not None:
        # On AMD, Ray refuses to start if ROCR_VISIBLE_DEVICES is set without HIP_VISIBLE_DEVICES.
        os.environ[variable] = ",".join(usable)
    return variable, usable


if __name__ == "__main__":
    main()
