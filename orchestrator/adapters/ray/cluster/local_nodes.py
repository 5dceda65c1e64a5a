"""Starts the processes of the embedded Ray cluster, by default on loopback, and exits.

Its argument and output are JSON.

``ray start`` replaces 127.0.0.1 with the address of a network card. That would open Ray's ports to
the network, and break the cluster when a laptop changes its Wi-Fi.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from orchestrator.adapters.ray.cluster import node_processes, session_folder
from orchestrator.adapters.ray.cluster.capacity import machine_name
from orchestrator.adapters.ray.cluster.local_gpus import (
    CUDA,
    HIP,
    equal_share,
    explain_gpu_shortage,
    gpus_of_node,
    usable_gpus,
)
from workers.contract.machines import LOOPBACK

if TYPE_CHECKING:
    from ray._private.node import Node


def main() -> None:
    """Start the nodes that ``cluster_starter.begin_nodes`` asks for, and print the answer.

    The request is JSON in ``argv[1]``. ``address``: of the running head, or empty to start one.
    ``nodes``: numbers of the nodes to start, out of ``node_count``. ``gpus``: per node; None: all
    that there are. Sizes are bytes per node. The answer has an ``address`` or a ``refusal``.
    """
    request = json.loads(sys.argv[1])
    # Ray prints to stdout. Send that to the log, and keep the real stdout for our answer.
    answer_fd = os.dup(1)
    os.dup2(2, 1)
    gpu_variable, usable = (CUDA, None) if request["gpus"] == 0 else _detect_gpus()
    gpus_per_node = (
        equal_share(usable, request["node_count"]) if request["gpus"] is None else request["gpus"]
    )
    if not request["address"]:  # a new cluster, not a restart of lost nodes
        refusal = explain_gpu_shortage(usable, len(request["nodes"]), gpus_per_node)
        if refusal is not None:
            os.write(answer_fd, json.dumps({"refusal": refusal}).encode())
            return
    # Each raylet sees only its own share of the GPUs.
    variables_by_node = {
        _name_node(request, number): {gpu_variable: gpus_of_node(usable, number, gpus_per_node)}
        for number in request["nodes"]
    }
    node_processes.prepare_raylets(variables_by_node if gpus_per_node else None)
    start = partial(
        node_processes.start_ray_node,
        outlives_us=True,
        node_ip_address=request["host"] or LOOPBACK,
        memory=request["memory"],
        object_store_memory=request["object_store"],
    )
    # The head offers no CPUs, so only coordinators run there.
    address = request["address"]
    if not address:
        head = start(
            node_name="head",
            temp_dir=request["temp_dir"],
            num_cpus=0,
            num_gpus=0,
            gcs_server_port=request["port"],
        )
        _start_folder_keeper(head)
        address = head.gcs_address
    sockets = (Path(request["temp_dir"]) / "session_latest").resolve() / "sockets"

    def join(number: int) -> None:
        raylet_socket = sockets / f"raylet-{number}"
        store_socket = sockets / f"store-{number}"
        # A node that has ended may have left its sockets.
        raylet_socket.unlink(missing_ok=True)
        store_socket.unlink(missing_ok=True)
        start(
            node_name=_name_node(request, number),
            num_cpus=request["cpus"],
            num_gpus=gpus_per_node,
            labels=request.get("labels", {}).get(f"local-{number}", {}),
            gcs_address=address,
            # Ray would pick free names itself, and nodes that start at the same time would pick the
            # same ones.
            raylet_socket_name=str(raylet_socket),
            plasma_store_socket_name=str(store_socket),
        )

    with ThreadPoolExecutor() as pool:
        list(pool.map(join, request["nodes"]))
    os.write(answer_fd, json.dumps({"address": address}).encode())


def _name_node(request: dict[str, Any], number: int) -> str:
    """Name a local node. If it is the only one and other machines can join, use the host's name."""
    return machine_name() if request["host"] and request["node_count"] == 1 else f"local-{number}"


def _start_folder_keeper(head: Node) -> None:
    """Start a process that keeps Ray's session folder usable for as long as the head runs."""
    (control_service,) = head.all_processes["gcs_server"]
    subprocess.Popen(
        [
            sys.executable,
            "-P",
            "-m",
            session_folder.__name__,
            head.get_session_dir_path(),
            str(control_service.process.pid),
        ]
    )


def _detect_gpus() -> tuple[str, list[str] | None]:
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
        HIP
        if vendor is AMDGPUAcceleratorManager
        else vendor.get_visible_accelerator_ids_env_var() or CUDA
    )
    usable = usable_gpus(variable, os.environ, vendor.get_current_node_num_accelerators())
    if usable is not None:
        # On AMD, Ray refuses to start if ROCR_VISIBLE_DEVICES is set without HIP_VISIBLE_DEVICES.
        os.environ[variable] = ",".join(usable)
    return variable, usable


if __name__ == "__main__":
    main()
