"""Prints how TensorFlow will exchange gradients if it lists as many GPUs as the argument says. It computes on the CPU."""

import sys

import tensorflow as tf

import keepstep

tf.config.list_physical_devices = lambda kind: [object()] * int(sys.argv[1])
tf.config.set_visible_devices = lambda devices, kind: None
run = keepstep.start()
print(f"implementation= {run.strategy.extended._communication_options.implementation.name}")
print(f"sum= {int(run.strategy.reduce('SUM', run.strategy.run(lambda: tf.constant(1.0)), axis=None))}")
