"""Runs the program ``local_nodes`` for an embedded cluster, in the environment that all its
processes inherit.

That program, the starter, starts Ray's processes and exits. It prints JSON: the head's ``address``,
or a ``refusal`` if the machine has too few GPUs.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from keepstep.client.errors import SettingsError
from keepstep.common.network.untrusted_peers import TRUSTED_NETWORKS
from orchestrator.adapters.ray.cluster.capacity import usable_cpus, usable_memory
from orchestrator.adapters.ray.cluster.cluster_record import ClusterRecord, folder_variables
from workers.network.interfaces import STATE_INTERFACE
from workers.preparation import cache, container_engines
from workers.system.inherited_variables import INHERIT_ENV
from workers.system.private_files import private_opener
from workers.system.processes import CLUSTER_MARK, JOINABLE_MARK

HEALTH_TIMEOUT = "RAY_health_check_timeout_ms"  # how soon a silent machine counts as lost
STARTER = "orchestrator.adapters.ray.cluster.local_nodes"
_OBJECT_STORE_BYTES = 200 * 1024**2  # shared by all nodes
_OBJECT_STORE_MIN_BYTES = 80 * 1024**2  # per node; Ray requires 75 MiB


class ClusterStartError(Exception):
    """Ray did not start. None of its processes are left."""


def launch_cluster(
    state_dir: Path, cluster: ClusterRecord, numbers: Iterable[int], limit_s: float
) -> str:
    """Start the head and the nodes ``numbers``, which count from 1.

    Return the head's address. Raises ClusterStartError, SettingsError.
    """
    log_path = state_dir / "cluster.log"
    log_path.unlink(missing_ok=True)
    with begin_nodes(state_dir, cluster, numbers) as starter:
        try:
            output, _ = starter.communicate(timeout=limit_s)
        except subprocess.TimeoutExpired as error:
            starter.kill()
            raise ClusterStartError(
                f"Ray did not start within {limit_s:.0f} s (see {log_path})"
            ) from error
        except BaseException:  # a signal
            starter.kill()
            raise
    if starter.returncode != 0:
        lines = log_path.read_text().strip().splitlines() or [f"exit code {starter.returncode}"]
        raise ClusterStartError(f"Ray did not start: {lines[-1]} (see {log_path})")
    answer = json.loads(output)
    if "refusal" in answer:
        raise SettingsError(answer["refusal"])
    return str(answer["address"])


def begin_nodes(
    state_dir: Path, cluster: ClusterRecord, numbers: Iterable[int]
) -> subprocess.Popen[str]:
    """Start the program that starts the nodes ``numbers``, and return without waiting for it.

    It also starts the head if the cluster has no address yet.
    """
    request = {
        # Ray makes this folder writable for all users, but they cannot enter its parent.
        "temp_dir": f"{cluster.temp_dir}/ray",
        "address": cluster.address,
        "host": cluster.host,
        "port": cluster.port,
        "nodes": list(numbers),
        "node_count": cluster.nodes,
        "cpus": cluster.cpus_per_node or max(2, usable_cpus()),
        "gpus": cluster.gpus_per_node,
        "labels": cluster.labels,
        # The nodes divide 80 % of the memory, but each may offer all cores.
        "memory": int(usable_memory() * 0.8 / max(1, cluster.nodes)),
        # The head has an object store too.
        "object_store": max(_OBJECT_STORE_MIN_BYTES, _OBJECT_STORE_BYTES // (cluster.nodes + 1)),
    }
    with open(state_dir / "cluster.log", "a", opener=private_opener) as log:
        return subprocess.Popen(
            [sys.executable, "-P", "-m", STARTER, json.dumps(request)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            cwd="/",  # no worker could start in a folder that a cleaner has removed
            env=_build_environment(state_dir, cluster),
            start_new_session=True,  # so that Ctrl-C in the server's terminal does not reach it
        )


def _build_environment(state_dir: Path, cluster: ClusterRecord) -> dict[str, str]:
    """Return the environment of the cluster's processes.

    It is ours, without the server's secrets and the settings for other clusters.
    """
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAY_", "KEEPSTEP_"))
    }
    added = {
        # By this mark, we later find all processes of the cluster and end them.
        CLUSTER_MARK: cluster.id,
        cache.ROOT: os.environ.get(cache.ROOT) or str(state_dir.absolute() / "cache"),
        # Else Ray overwrites the environment, and CLUSTER_MARK in it, with process titles.
        "SPT_NOENV": "1",
        "RAY_USAGE_STATS_ENABLED": "0",
        # Limit of one check for a registered raylet; the starter repeats it.
        "RAY_raylet_start_wait_time_s": "5",
    }
    # ``inherited`` has no KEEPSTEP_ and RAY_ variables. Put back those that the nodes need.
    for name in (
        cache.LIMIT,
        container_engines.ENGINE,
        container_engines.OPTIONS,
        TRUSTED_NETWORKS,
        INHERIT_ENV,
        STATE_INTERFACE,
    ):
        added[name] = os.environ.get(name, "")
    # Other machines can join a cluster that has a host.
    if cluster.host:
        added[JOINABLE_MARK] = "1"
    timeout = os.environ.get(HEALTH_TIMEOUT)
    if timeout:
        added[HEALTH_TIMEOUT] = timeout
    return inherited | cluster.ray_variables | folder_variables(cluster) | added
