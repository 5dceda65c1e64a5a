"""The adapter for TensorFlow's ParameterServerStrategy.

Only the chief runs the script beyond ``keepstep.start``. Workers and parameter servers run
TensorFlow's server instead. The chief reads the variables from the parameter servers for each
snapshot, so all saved state is its own.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import tensorflow as tf

from keepstep.common.untrusted_peers import listen_only_at
from keepstep.frameworks.gpu_presence import require_gpus
from keepstep.frameworks.registry import tf_config_variables
from keepstep.frameworks.tensorflow.adapter import TensorFlowAdapter
from keepstep.frameworks.tensorflow.multi_worker import refuse_keras_3_fit, wait_for_peer
from keepstep.protocol.rank_config import RankConfig, RankPosition
from keepstep.state.saved_stages import RankLocalState

STANDALONE_ROLES = ("chief", "worker", "ps")  # the roles that one process plays without a job


class ParameterServerAdapter(TensorFlowAdapter):
    """The chief's adapter."""

    def __init__(
        self,
        strategy: tf.distribute.ParameterServerStrategy,
        servers: Sequence[tf.distribute.Server],
    ) -> None:
        super().__init__("parameter_server", devices=None)
        self.strategy = strategy
        self._servers = servers  # they end with their last reference
        # A strategy has only one coordinator, so the script gets the same object.
        self._coordinator = tf.distribute.coordinator.ClusterCoordinator(strategy)

    @classmethod
    def join(cls, config: RankConfig) -> ParameterServerAdapter:
        """Connect the chief to the workers and parameter servers. Without a job, start them."""
        # Without this, the chief waits for a dead worker, and never hands its work on.
        os.environ.setdefault("GRPC_FAIL_FAST", "use_caller")
        servers = []
        if "TF_CONFIG" in os.environ:
            tf.config.set_visible_devices([], "GPU")  # only the workers compute
        else:
            # The script runs outside of a job, so this process plays all three roles.
            addresses = _free_addresses(len(STANDALONE_ROLES))
            os.environ.update(tf_config_variables(addresses, rank=0, roles=STANDALONE_ROLES))
            servers = [_start_server(role, index=0) for role in STANDALONE_ROLES if role != "chief"]
        resolver = tf.distribute.cluster_resolver.TFConfigClusterResolver()
        cluster = resolver.cluster_spec()
        for peer in (*cluster.job_tasks("worker"), *cluster.job_tasks("ps")):
            wait_for_peer(peer)
        strategy = tf.distribute.ParameterServerStrategy(resolver)
        # TensorFlow listens on all interfaces. Let it answer only at the chief's address.
        listen_only_at(cluster.task_address("chief", 0))
        refuse_keras_3_fit(strategy)
        return cls(strategy, servers)

    @classmethod
    def serve(cls, config: RankConfig) -> object:
        """Start the server of a worker or a parameter server. Only a worker gets GPUs."""
        # As in ``join``: let a call to a dead peer fail instead of waiting for it.
        os.environ.setdefault("GRPC_FAIL_FAST", "use_caller")
        task = tf.distribute.cluster_resolver.TFConfigClusterResolver()
        # Fail now if the job has GPUs that TensorFlow cannot see.
        require_gpus("TensorFlow", len(tf.config.list_physical_devices("GPU")))
        gpus = (
            choose_worker_gpus(len(tf.config.list_physical_devices("GPU")), config.position)
            if task.task_type == "worker"
            else []
        )
        # Workers may share a GPU. Without ``allow_growth``, the first would take all its memory.
        options = tf.compat.v1.GPUOptions(
            visible_device_list=",".join(map(str, gpus)), allow_growth=True
        )
        return _start_server(
            task.task_type,
            task.task_id,
            tf.compat.v1.ConfigProto(device_count={"GPU": len(gpus)}, gpu_options=options),
        )

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return everything as the chief's own state.

        No other node has a replica, so parity must protect it.
        """
        shared, rank_local = super().capture(parts)
        rank_local.parts |= {name: state | rank_local.parts[name] for name, state in shared.items()}
        return {}, rank_local

    def step_finished(self) -> None:
        # So that a snapshot has all the work of its step, and none of the next.
        self._coordinator.join()
        super().step_finished()


def choose_worker_gpus(gpu_count: int, position: RankPosition) -> list[int]:
    """Return which of its node's GPUs a worker uses.

    TensorFlow requires the same number for all workers.
    """
    share = min(gpu_count, max(1, gpu_count // position.local_world_size))
    return [(position.local_rank * share + offset) % gpu_count for offset in range(share)]


def _start_server(
    role: str, index: int, config: tf.compat.v1.ConfigProto | None = None
) -> tf.distribute.Server:
    cluster = tf.distribute.cluster_resolver.TFConfigClusterResolver().cluster_spec()
    server = tf.distribute.Server(
        cluster, job_name=role, task_index=index, protocol="grpc", config=config
    )
    # The server has no login and listens on all interfaces. Let it answer only at its own address.
    listen_only_at(cluster.task_address(role, index))
    return server


def _free_addresses(count: int) -> list[str]:
    # Keep all sockets open until the last one is bound, so that each gets a different port.
    with ExitStack() as stack:
        listeners = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
