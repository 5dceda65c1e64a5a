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
from typing import Any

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


def main() -> None:
    """Read what ``cluster_starter.begin_nodes`` wants, and write ``{"address"}`` or
    ``{"refusal"}``.

    ``address``: of the running head, or empty to start one. ``nodes``: numbers of the nodes to
    start, out of ``node_count``. ``gpus``: per node; None: all that there are. Sizes are bytes per
    node.
    """
    wanted = json.loads(sys.argv[1])
    output = os.dup(1)
    os.dup2(2, 1)  # Ray prints to stdout
    variable, usable = (CUDA, None) if wanted["gpus"] == 0 else _gpus()
    gpus = equal_share(usable, wanted["node_count"]) if wanted["gpus"] is None else wanted["gpus"]
    if (
        not wanted["address"]
        and (refusal := explain_gpu_shortage(usable, len(wanted["nodes"]), gpus)) is not None
    ):
        os.write(output, json.dumps({"refusal": refusal}).encode())
        return
    own_gpus = {
        _name_node(wanted, number): {variable: gpus_of_node(usable, number, gpus)}
        for number in wanted["nodes"]
    }
    node_processes.prepare_raylets(own_gpus if gpus else None)
    start = partial(
        node_processes.start_ray_node,
        outlives_us=True,
        node_ip_address=wanted["host"] or LOOPBACK,
        memory=wanted["memory"],
        object_store_memory=wanted["object_store"],
    )
    # The head offers no CPUs, so only coordinators run there.
    address = wanted["address"]
    if not address:
        head = start(
            node_name="head",
            temp_dir=wanted["temp_dir"],
            num_cpus=0,
            num_gpus=0,
            gcs_server_port=wanted["port"],
        )
        _tend_folder(head)
        address = head.gcs_address
    sockets = (Path(wanted["temp_dir"]) / "session_latest").resolve() / "sockets"

    def join(number: int) -> None:
        names = [sockets / f"{name}-{number}" for name in ("raylet", "store")]
        for name in names:
            name.unlink(missing_ok=True)  # left by a node that ended
        start(
            node_name=_name_node(wanted, number),
            num_cpus=wanted["cpus"],
            num_gpus=gpus,
            labels=wanted.get("labels", {}).get(f"local-{number}", {}),
            gcs_address=address,
            # Ray would pick free names itself, and nodes that start at the same time would pick the
            # same ones.
            raylet_socket_name=str(names[0]),
            plasma_store_socket_name=str(names[1]),
        )

    with ThreadPoolExecutor() as pool:
        list(pool.map(join, wanted["nodes"]))
    os.write(output, json.dumps({"address": address}).encode())


def _name_node(wanted: dict[str, Any], number: int) -> str:
    return machine_name() if wanted["host"] and wanted["node_count"] == 1 else f"local-{number}"


def _tend_folder(head: Any) -> None:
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


def _gpus() -> tuple[str, list[str] | None]:
    """Return the variable through which Ray assigns this machine's GPUs, and the result of
    ``usable_gpus``.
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
        # Ray refuses to start if only AMD's other variable is set.
        os.environ[variable] = ",".join(usable)
    return variable, usable


if __name__ == "__main__":
    main()
