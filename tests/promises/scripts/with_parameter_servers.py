"""A chief, a worker and a parameter server. The chief awaits each update, so the result is deterministic.

With the argument ``unbuilt``, the optimizer has no variables yet when KeepStep gets it.
"""

import sys

import keras
import numpy as np
import tensorflow as tf
import witness

import keepstep
from keepstep.data import Batches

run = keepstep.start(strategy="parameter_server")
coordinator = tf.distribute.coordinator.ClusterCoordinator(run.strategy)
keras.utils.set_random_seed(1)
data = Batches(np.random.default_rng(0).normal(size=(40, 4)).astype("float32"), 8, seed=1)
with run.strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    optimizer = keras.optimizers.Adam()
    if "unbuilt" not in sys.argv:
        optimizer.build(model.trainable_variables)


def update(inputs):
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(tf.square(model(inputs) - tf.sin(inputs)))
    optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)


@tf.function(input_signature=[tf.TensorSpec((8, 4))], autograph=False)
def train_step(inputs):
    run.strategy.run(update, (inputs,))


run.restore(model=model, optimizer=optimizer, data=data)
batches = data.forever()
while run.steps < 12:
    coordinator.schedule(train_step, (next(batches),))
    coordinator.join()
    witness.note_step(run.steps + 1)
    run.step()
witness.print_weights(model.get_weights())
