"""Creates the MultiWorkerMirroredStrategy of a rank from its TF_CONFIG.

We turn off TensorFlow's coordination service and health checks. They end healthy workers when one
is silent for a few seconds, or when rank 0 finishes first. Then the wrong rank gets the blame.
KeepStep watches the ranks itself.
"""

from __future__ import annotations

import socket
import time
from typing import Any

import keras
import tensorflow as tf
from tensorflow.python.distribute.collective_all_reduce_strategy import CollectiveAllReduceExtended
from tensorflow.python.eager import context

from keepstep.common.untrusted_peers import listen_only_at
from keepstep.frameworks.registry import KERAS_3_FIT
from keepstep.patches.tensorflow import FIT_ON_WORKERS, WORKERS
from keepstep.protocol.rank_config import RankPosition
from keepstep.state.tree import StateError

CONNECT_S = 1.0
RETRY_S = 0.01


def join_workers(position: RankPosition) -> tf.distribute.MultiWorkerMirroredStrategy:
    """Return the strategy once all workers listen.

    Raises StateError if the script has already started TensorFlow.
    """
    # Raise early if this version of TensorFlow lacks the private names that we use below.
    WORKERS.check(
        Context=context.context(), CollectiveAllReduceExtended=CollectiveAllReduceExtended
    )
    if context.context()._initialized:
        raise StateError(
            "keepstep.start creates the MultiWorkerMirroredStrategy. "
            "Call it before the first TensorFlow operation, "
            "and use run.strategy instead of your own"
        )
    gpus = tf.config.list_physical_devices("GPU")
    if gpus:
        # The ranks of a node take its GPUs in turn. With fewer GPUs than ranks, they share.
        own_gpus = gpus[position.local_rank % len(gpus) :: position.local_world_size]
        tf.config.set_visible_devices(own_gpus, "GPU")
    context.context().configure_coordination_service(service_type="")  # turns it off
    WORKERS.replace(CollectiveAllReduceExtended, _enable_check_health=False)
    # By default, gradients go through gRPC even between GPUs. So ask for NCCL, unless ranks share a
    # GPU, which NCCL refuses.
    implementations = tf.distribute.experimental.CommunicationImplementation
    options = tf.distribute.experimental.CommunicationOptions(
        implementation=implementations.NCCL
        if len(gpus) >= position.local_world_size
        else implementations.AUTO
    )
    strategy = tf.distribute.MultiWorkerMirroredStrategy(communication_options=options)
    peers = strategy.cluster_resolver.cluster_spec().job_tasks("worker")
    # TensorFlow listens on all interfaces. Let it answer only at this rank's address.
    listen_only_at(peers[position.rank])
    # gRPC pauses for a second after a refused connection, so wait until each peer listens.
    for peer in peers:
        wait_for_peer(peer)
    if len(peers) > 1:
        refuse_keras_3_fit(strategy)
    return strategy


def wait_for_peer(peer: str) -> None:
    """Wait until "host:port" listens, because gRPC pauses for a second after a refused connection.

    The job's timeouts limit the wait.
    """
    host, _, port = peer.rpartition(":")
    while True:
        try:
            return socket.create_connection((host.strip("[]"), int(port)), CONNECT_S).close()
        except OSError:
            time.sleep(RETRY_S)


def refuse_keras_3_fit(strategy: tf.distribute.Strategy) -> None:
    """Make ``fit`` of a Keras 3 model in the strategy's scope explain the problem, instead of
    failing deep inside TensorFlow.
    """

    def fit(original: Any, model: keras.Model, /, *args: Any, **options: Any) -> Any:
        if model.distribute_strategy is strategy:
            raise StateError(KERAS_3_FIT)
        return original(model, *args, **options)

    FIT_ON_WORKERS.wrap(keras.Model, fit=fit)
