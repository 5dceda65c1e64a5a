"""Train a small transformer to continue a text, with TensorFlow.

``python train.py`` runs it alone. ``keepstep submit -f job.yaml`` runs it on several nodes and resumes after a failure, bit for bit.
``mirrored.yaml`` does the same with several devices of one node.
"""

from __future__ import annotations

import argparse
import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import tensorflow as tf
import tf_keras as keras
from model import Transformer

import keepstep
from keepstep.data import Batches, timed


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, metavar="FILE", help="the text to learn; default: the help topics that come with Python")
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--batch-size", type=int, default=16, help="samples per step, all ranks together")
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--layers", type=int, default=3)
    parser.add_argument("--heads", type=int, default=4)
    parser.add_argument("--context", type=int, default=64)
    parser.add_argument("--learning-rate", type=float, default=2e-3)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sample", type=int, default=200, help="characters to generate at the end")
    return parser.parse_args()


def read_text(file: Path | None) -> tuple[np.ndarray, np.ndarray]:
    """Return the alphabet, and one token per byte of the text. This is fast, because every restart repeats it."""
    text = "".join(topics.values()).encode("ascii", "ignore") if file is None else file.read_bytes()
    characters = np.frombuffer(text, dtype=np.uint8)
    alphabet = np.flatnonzero(np.bincount(characters))
    token_of = np.zeros(256, dtype=np.int32)
    token_of[alphabet] = np.arange(len(alphabet))
    return alphabet, token_of[characters]


def learning_rate(args: argparse.Namespace, step: int) -> float:
    warm_up = max(1, args.steps // 20)
    return args.learning_rate * min((step + 1) / warm_up, 0.05 + 0.95 * 0.5 * (1 + math.cos(math.pi * min(1.0, step / args.steps))))


def training_step(strategy: tf.distribute.Strategy, model: Transformer, optimizer: keras.optimizers.Optimizer) -> Callable:
    """Return a function that trains on this rank's rows (batch, context + 1), and returns the mean loss of all replicas."""

    def on_replica(rows: tf.Tensor) -> tf.Tensor:
        replicas, count = len(strategy.extended.worker_devices), tf.shape(rows)[0]  # of this rank
        replica = tf.distribute.get_replica_context().replica_id_in_sync_group % replicas
        ranks = strategy.num_replicas_in_sync // replicas
        own = rows[count * replica // replicas : count * (replica + 1) // replicas]
        with tf.GradientTape() as tape:
            logits = model(own[:, :-1], training=True)
            losses = -tf.reduce_sum(tf.one_hot(own[:, 1:], logits.shape[-1]) * tf.nn.log_softmax(logits))
            loss = losses / tf.cast(ranks * count * model.context, tf.float32)  # the optimizer sums the gradients of all replicas
        gradients = map(tf.convert_to_tensor, tape.gradient(loss, model.trainable_variables))
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
        return loss

    @tf.function(input_signature=[tf.TensorSpec((None, model.context + 1), tf.int32)], autograph=False)
    def train(rows: tf.Tensor) -> tf.Tensor:
        return strategy.reduce("SUM", strategy.run(on_replica, (rows,)), axis=None)

    return train


def main() -> None:
    args = parse_arguments()
    run = keepstep.start(framework="tensorflow")
    keras.utils.set_random_seed(args.seed)
    tf.config.experimental.enable_op_determinism()
    alphabet, tokens = read_text(args.text)

    with run.strategy.scope():
        model = Transformer(len(alphabet), args.width, args.layers, args.heads, args.context)
        optimizer = keras.optimizers.AdamW(weight_decay=0.1, epsilon=1e-8, global_clipnorm=1.0, jit_compile=False)
        optimizer.build(model.trainable_variables)
    data = Batches((len(tokens) - 1) // args.context, args.batch_size, seed=args.seed)
    run.restore(model=model, optimizer=optimizer, data=data)

    train, window = training_step(run.strategy, model, optimizer), np.arange(args.context + 1)
    batches = timed(tokens[samples[:, None] * args.context + window] for samples in data.forever())
    while run.steps < args.steps and not run.should_stop:
        optimizer.learning_rate = rate = learning_rate(args, run.steps)
        loss = float(train(next(batches)))
        # Print before run.step, so that a failure in between repeats this line instead of losing it.
        print(f"step={run.steps + 1} loss={loss:.6f}", flush=True)
        run.step(loss=loss, lr=rate)

    if run.rank == 0 and run.steps >= args.steps:
        digest = hashlib.sha256(b"".join(variable.numpy().tobytes() for variable in model.trainable_variables))
        print(f"weights={digest.hexdigest()}", flush=True)
        written = model.continue_text([int(tokens[0])], args.sample, args.seed)
        print(bytes(alphabet[written].tolist()).decode(errors="replace"), flush=True)


if __name__ == "__main__":
    main()
