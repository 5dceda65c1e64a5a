"""Runs the program ``local_nodes``, in the environment that all processes of an embedded cluster
inherit.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from keepstep.client.errors import SettingsError
from keepstep.common.network.untrusted_peers import TRUSTED_NETWORKS
from orchestrator.cluster.processes.cluster_record import LOG, ClusterRecord, folder_variables
from orchestrator.cluster.processes.ray_node import NODE_SETTINGS
from workers.network.interfaces import STATE_INTERFACE
from workers.preparation import cache, container_engines
from workers.system.inherited_variables import INHERIT_ENV
from workers.system.private_files import private_opener
from workers.system.processes import CLUSTER_MARK, JOINABLE_MARK

HEALTH_TIMEOUT = "RAY_health_check_timeout_ms"  # how soon a silent machine counts as lost
STARTER = "orchestrator.cluster.processes.local_nodes"


class ClusterStartError(Exception):
    """Ray did not start. None of its processes are left."""


def launch_cluster(state_dir: Path, cluster: ClusterRecord, limit_s: float) -> str:
    """Start the head and the nodes of ``cluster``, whose record must be saved.

    Return the head's address. Raises ClusterStartError, SettingsError.
    """
    log_path = state_dir / LOG
    log_path.unlink(missing_ok=True)
    # The answer goes to a file, because the supervisors would keep a pipe open.
    with open(log_path, "a", opener=private_opener) as log, tempfile.TemporaryFile() as output:
        try:
            starter = subprocess.run(
                [sys.executable, "-P", "-m", STARTER, str(state_dir.absolute())],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=log,
                cwd="/",  # no worker could start in a folder that a cleaner has removed
                env=_build_environment(state_dir, cluster),
                start_new_session=True,  # so that Ctrl-C in the server's terminal does not reach it
                timeout=limit_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise ClusterStartError(
                f"Ray did not start within {limit_s:.0f} s (see {log_path})"
            ) from None
        output.seek(0)
        answer = json.loads(output.read() or "{}")
    if "refusal" in answer:
        raise SettingsError(answer["refusal"])
    if "address" not in answer:
        problem = answer.get("error", f"exit code {starter.returncode}")
        raise ClusterStartError(f"Ray did not start: {problem} (see {log_path})")
    return str(answer["address"])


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
        **NODE_SETTINGS,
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
    added |= cluster.commands
    return inherited | cluster.ray_variables | folder_variables(cluster) | added
