"""Keras on two replicas, with no line for KeepStep. It crawls until the file in its argument exists."""

import hashlib
import os
import sys
import time

import keras
import numpy as np
import tensorflow as tf

(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"])
keras.utils.set_random_seed(1)
inputs = np.random.normal(size=(1600, 8)).astype("float32")
data = tf.data.Dataset.from_tensor_slices((inputs, np.sin(inputs))).shuffle(1600).batch(16)
with strategy.scope():
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(16), keras.layers.Dropout(0.1), keras.layers.Dense(8)])
    model.compile("adam", "mse")
crawl = keras.callbacks.LambdaCallback(on_train_batch_begin=lambda batch, logs: time.sleep(0 if os.path.exists(sys.argv[1]) else 1))
model.fit(data, epochs=25, callbacks=[crawl], verbose=0)
print(f"weights={hashlib.sha256(b''.join(each.tobytes() for each in model.get_weights())).hexdigest()}")
