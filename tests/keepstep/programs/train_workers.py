"""TensorFlow with dropout, batch norm and an uneven last batch: 3 epochs of 4 steps.

ARGS: the Keras package, ``fit`` or ``loop``, then any of ``float16``, ``legacy`` (the old optimizers), ``elastic``, ``unbuilt``,
``watched`` (checks the reported loss), ``kill:<step>`` and ``stop:<step>``.
Prints ``step=N ...`` for each step and at the end ``weights=<hash> ...``.
"""

import hashlib
import importlib
import os
import signal
from typing import Any
from unittest.mock import patch

import numpy as np
import tensorflow as tf
from tensorflow.python.ops import collective_ops

import keepstep
from keepstep.common import agreement

package, way, *options = os.environ["ARGS"].split()
keras = importlib.import_module(package)
agreement.SIGNAL_SPREAD_S = 0  # each rank signals itself
run = keepstep.start()
keras.utils.set_random_seed(1)
tf.config.experimental.enable_op_determinism()
draw = np.random.default_rng(0)
inputs, labels = draw.normal(size=(41, 5)).astype("float32"), draw.integers(0, 3, 41)
data = keepstep.data.Batches((inputs, labels, np.arange(41, dtype="float32")), 12, seed=2)  # a sample's weight is its index

with run.strategy.scope():
    optimizer = (keras.optimizers.legacy if "legacy" in options else keras.optimizers).Adam(0.01)
    if "float16" in options:  # the scale overflows at first, and grows later
        keras.mixed_precision.set_global_policy("mixed_float16")
        optimizer = keras.mixed_precision.LossScaleOptimizer(optimizer, initial_scale=2.0**14, dynamic_growth_steps=2)
    hidden = [keras.layers.Dense(16, activation="relu"), keras.layers.BatchNormalization(), keras.layers.Dropout(0.2)]
    first = [] if "unbuilt" in options and way == "fit" else [keras.Input((5,))]
    model = keras.Sequential([*first, *hidden, keras.layers.Dense(3, dtype="float32")])


def without_collectives(**metrics: float) -> None:
    if "watched" in options:
        assert np.isclose(metrics["loss"], model.get_metrics_result()["loss"])
    with patch.object(collective_ops, "all_reduce_v2", None):
        keepstep.Run.step(run, **metrics)


run.step = without_collectives


def report(text: object) -> None:
    print(f"step={run.steps + 1} {text}", flush=True)
    for fault, number in (("kill", signal.SIGKILL), ("stop", signal.SIGTERM)):
        if f"{fault}:{run.steps + 1}" in options:
            os.kill(os.getpid(), number)


def fit() -> object:
    with run.strategy.scope():
        model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True), weighted_metrics=["accuracy"])
    callbacks = [
        keepstep.keras.KeepStep(run, data=data, elastic="elastic" in options),
        keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=0, min_delta=1e9),
        keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: report(logs)),
    ]
    return model.fit(data.dataset(), epochs=3, callbacks=callbacks, verbose=0).history


def loop() -> object:
    with run.strategy.scope():
        noise, mean = tf.random.Generator.from_seed(3), keras.metrics.Mean()
        if "unbuilt" not in options:
            optimizer.build(model.trainable_variables)
    run.restore(model=model, optimizer=optimizer, noise=noise, mean=mean, data=data)

    def on_replica(x: Any, y: Any) -> None:
        with tf.GradientTape() as tape:
            logits = model(x + noise.normal(tf.shape(x)), training=True)
            loss = tf.reduce_sum(tf.nn.sparse_softmax_cross_entropy_with_logits(y, logits)) / data.batch_size
        optimizer.apply_gradients(zip(tape.gradient(loss, model.trainable_variables), model.trainable_variables, strict=True))
        mean.update_state(loss)

    dataset = run.strategy.experimental_distribute_dataset(data.dataset())
    train = tf.function(lambda x, y: run.strategy.run(on_replica, (x, y)), input_signature=dataset.element_spec[:2])
    while data.epoch < 3:
        for x, y, samples in dataset:
            train(x, y)
            report(samples.values[0].numpy().astype(int).tolist())
            run.step()
    return float(mean.result())


summary = fit() if way == "fit" else loop()
digest = hashlib.sha256(b"".join(variable.numpy().tobytes() for variable in model.variables))
print(f"weights={digest.hexdigest()} {summary}", flush=True)
if "float16" in options:
    print(f"updates={int(optimizer.inner_optimizer.iterations.numpy())}", flush=True)
