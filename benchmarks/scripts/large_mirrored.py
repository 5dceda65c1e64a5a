"""The large training with TensorFlow's MirroredStrategy on two devices, each with BENCH_STATE_MB of weights and Adam's moments.

As in large_training.py, a sleep stands for the GPU's work, and the update changes every element. It also runs without a server.
"""

import json
import os
import time

import tensorflow as tf
import xxhash

import keepstep

WIDTH = 1024
LAYER_BYTES = 3 * 4 * WIDTH * WIDTH
FOLDER = os.environ["BENCH_FOLDER"]


def make_layer(seed: int) -> list[tf.Variable]:
    """Return the weights and both moments."""
    weights = tf.random.stateless_uniform((WIDTH, WIDTH), (seed, 0))
    return [tf.Variable(weights), tf.Variable(tf.zeros_like(weights)), tf.Variable(tf.zeros_like(weights))]


def update(layer: list[tf.Variable], scale: tf.Tensor) -> None:
    """Run Adam's fused kernel on one device's replica of a layer."""
    weights, first, second = (variable.handle for variable in layer)
    rates = {"beta1_power": 0.0, "beta2_power": 0.0, "lr": 1e-3, "beta1": 0.9, "beta2": 0.999, "epsilon": 1e-8}
    tf.raw_ops.ResourceApplyAdam(var=weights, m=first, v=second, grad=layer[0] * scale, **rates)


def record(step: int, layer: list[tf.Variable]) -> None:
    with open(f"{FOLDER}/rank-0", "a") as log:
        log.write(f"{time.time():.4f} {step} {os.getpid()}\n")
    with open(f"{FOLDER}/facts", "a") as facts:
        facts.write(json.dumps({"rank": 0, "step": step, "digest": xxhash.xxh3_64_hexdigest(layer[0].numpy())}) + "\n")


def main() -> None:
    run = keepstep.start(framework="tensorflow")
    with run.strategy.scope():
        layers = [make_layer(seed) for seed in range(round(float(os.environ["BENCH_STATE_MB"]) * 1e6 / LAYER_BYTES))]
    model = tf.Module()
    model.layers = layers
    run.restore(model=model)

    @tf.function(autograph=False)
    def train(scale: tf.Tensor) -> None:
        run.strategy.run(lambda: [update(layer, scale) for layer in layers])

    while not run.should_stop:
        time.sleep(float(os.environ["BENCH_SLEEP_S"]))
        train(tf.constant((run.steps + 1) % 7 - 2.5))
        run.step()
        record(run.steps, layers[-1])


if __name__ == "__main__":
    main()
