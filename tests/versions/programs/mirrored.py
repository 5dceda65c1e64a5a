import keras
import tensorflow as tf
from common import BATCH, EPOCHS, INPUTS, STEPS, TARGETS, inside_step, print_versions, print_weights

import keepstep
from keepstep.data import Batches
from keepstep.keras import KeepStep

print_versions(tf, keras)
run = keepstep.start()
assert run.strategy.num_replicas_in_sync == 2
keras.utils.set_random_seed(0)
with run.strategy.scope():
    model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(16, "tanh"), keras.layers.Dropout(0.2), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(keras.optimizers.schedules.CosineDecay(0.01, STEPS)), "mse")
data = Batches((INPUTS, TARGETS), batch_size=BATCH, seed=1)
fault = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: inside_step(int(model.optimizer.iterations.numpy())))
model.fit(data.dataset(), epochs=EPOCHS, callbacks=[fault, KeepStep(run, data=data)], verbose=0)
print_weights(model.get_weights())
