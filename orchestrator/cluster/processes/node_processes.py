"""Starts the processes of one Ray node, without those that KeepStep doesn't need."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from orchestrator.errors import Unavailable
from workers.health.admission import check_versions, local_versions, run_check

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
