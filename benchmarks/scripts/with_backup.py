"""The TensorFlow example without KeepStep's recovery: ``fit`` of tf_keras, with BackupAndRestore after every 100 steps."""

import hashlib
import math
import sys
from pathlib import Path

import numpy as np
import tensorflow as tf
import tf_keras as keras

from keepstep.common.untrusted_peers import listen_only_at
from keepstep.data import Batches

sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "char_lm" / "with_tensorflow"))
from model import Transformer
from train import learning_rate, parse_arguments, read_text

EPOCH_STEPS = 100

args = parse_arguments()
strategy = tf.distribute.MultiWorkerMirroredStrategy()
listen_only_at(strategy.cluster_resolver.cluster_spec().task_address("worker", strategy.cluster_resolver.task_id))
keras.utils.set_random_seed(args.seed)
tf.config.experimental.enable_op_determinism()
alphabet, tokens = read_text(args.text)
data = Batches((len(tokens) - 1) // args.context, args.batch_size, seed=args.seed, rank=0, world_size=1)
with strategy.scope():
    network = Transformer(len(alphabet), args.width, args.layers, args.heads, args.context)
    model = keras.Sequential([keras.Input((args.context,), dtype="int32"), network])
    optimizer = keras.optimizers.AdamW(weight_decay=0.1, epsilon=1e-8, global_clipnorm=1.0, jit_compile=False)
    model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))


def steps_done():
    return int(optimizer.iterations.numpy())


def batches():
    for step in range(steps_done(), sys.maxsize):
        rows = tokens[data.samples(*divmod(step, len(data)))[:, None] * args.context + np.arange(args.context + 1)]
        yield rows[:, :-1], rows[:, 1:]


class Steps(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        optimizer.learning_rate = learning_rate(args, steps_done())

    def on_train_batch_end(self, batch, logs=None):
        print(f"step={steps_done()} loss={logs['loss']:.6f}", flush=True)
        model.stop_training = steps_done() >= args.steps


dataset = tf.data.Dataset.from_generator(batches, output_signature=(tf.TensorSpec((None, args.context), tf.int32),) * 2)
callbacks = [keras.callbacks.BackupAndRestore("backup"), Steps()]
model.fit(dataset, epochs=math.ceil(args.steps / EPOCH_STEPS), steps_per_epoch=EPOCH_STEPS, callbacks=callbacks, verbose=0)
print(f"weights={hashlib.sha256(b''.join(weights.tobytes() for weights in model.get_weights())).hexdigest()}", flush=True)
