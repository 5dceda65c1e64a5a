"""Train a small network on scikit-learn's digits, with parameter servers.

``python train.py`` runs it alone. ``keepstep submit -f job.yaml`` runs it with a chief, two workers and a parameter server.
"""

from __future__ import annotations

import argparse
import hashlib

import keras
import numpy as np
import tensorflow as tf

import keepstep
from keepstep.data import Batches

HELD_OUT = 261  # of 1797 images, for the test
SIGNATURE = (tf.TensorSpec((None, 64), tf.float32), tf.TensorSpec((None,), tf.int32))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--batches", type=int, default=8, help="batches per step; the workers share them")
    parser.add_argument("--batch-size", type=int, default=32)
    parser.add_argument("--seed", type=int, default=1)
    return parser.parse_args()


def load_data() -> tuple[np.ndarray, np.ndarray]:
    from sklearn.datasets import load_digits  # imported here, because only the chief needs it

    digits = load_digits()
    return digits.data.astype("float32") / 16, digits.target.astype("int32")


def main() -> None:
    args = parse_arguments()
    run = keepstep.start(strategy="parameter_server")  # only the chief gets past this line
    coordinator = tf.distribute.coordinator.ClusterCoordinator(run.strategy)
    keras.utils.set_random_seed(args.seed)
    images, labels = load_data()
    data = Batches((images[HELD_OUT:], labels[HELD_OUT:]), args.batch_size, seed=args.seed)

    with run.strategy.scope():
        model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(128, activation="relu"), keras.layers.Dense(10)])
        optimizer = keras.optimizers.Adam(3e-3)
        optimizer.build(model.trainable_variables)
        counts = tf.Module()
        counts.updates = tf.Variable(0, dtype=tf.int64)  # optimizer.iterations misses updates that overlap

    def learn(x: tf.Tensor, y: tf.Tensor) -> tf.Tensor:
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(tf.nn.sparse_softmax_cross_entropy_with_logits(y, model(x, training=True)))
        optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
        return loss

    @tf.function(input_signature=SIGNATURE, autograph=False)
    def train_batch(x: tf.Tensor, y: tf.Tensor) -> tf.Tensor:
        counts.updates.assign_add(1)
        return run.strategy.reduce("SUM", run.strategy.run(learn, (x, y)), axis=None)

    run.restore(model=model, optimizer=optimizer, counts=counts, data=data)
    batches = data.forever()
    while run.steps < args.steps and not run.should_stop:
        losses = [coordinator.schedule(train_batch, next(batches)) for _ in range(args.batches)]
        coordinator.join()
        loss = np.mean(coordinator.fetch(losses))
        print(f"step={run.steps + 1} loss={loss:.6f}", flush=True)
        run.step(loss=loss)

    if run.steps >= args.steps:
        accuracy = np.mean(np.argmax(model(images[:HELD_OUT]), axis=1) == labels[:HELD_OUT])
        digest = hashlib.sha256(b"".join(variable.numpy().tobytes() for variable in model.trainable_variables))
        print(f"accuracy={accuracy:.3f} updates={counts.updates.numpy()}\nweights={digest.hexdigest()}", flush=True)


if __name__ == "__main__":
    main()
