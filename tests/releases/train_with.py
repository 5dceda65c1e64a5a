"""Trains 3 epochs of 4 steps with the library that the argument names. With KILL set, it dies in step 7.

Recorded checkpoints know this file by its lines, so never change it.
"""

import json
import os
import signal
import sys

import numpy as np

X = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
Y = X.sum(1, keepdims=True)


def begin_step(finished):
    if finished == 6 and "KILL" in os.environ:
        os.kill(os.getpid(), signal.SIGKILL)


def with_keras():
    import keras

    import keepstep
    from keepstep.data import Batches
    from keepstep.keras import KeepStep

    class Counter(keras.callbacks.Callback):
        def __init__(self):
            super().__init__()
            self.steps, self.epochs, self.seen = 0, [], set()

        def on_train_batch_begin(self, batch, logs=None):
            begin_step(self.steps)

        def on_train_batch_end(self, batch, logs=None):
            self.steps += 1

        def on_epoch_end(self, epoch, logs=None):
            self.epochs.append(epoch)
            self.seen.add(epoch)

    run = keepstep.start()
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(3), keras.layers.Dropout(0.2), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(0.05), "mse")
    data, counter = Batches(16, batch_size=4, seed=0), Counter()
    plateau = keras.callbacks.ReduceLROnPlateau("loss", patience=1, min_delta=1e3)
    callbacks = [KeepStep(run, data=data), counter, plateau]
    dataset = data.dataset().map(lambda index: (keras.ops.take(X, index, 0), keras.ops.take(Y, index, 0)))
    model.fit(dataset, epochs=3, callbacks=callbacks, verbose=0, shuffle=False)
    return [*model.get_weights(), counter.steps, counter.epochs, sorted(counter.seen)]


def make_torch_parts():
    import torch

    torch.manual_seed(0)
    network = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Dropout(0.2), torch.nn.Linear(3, 1))
    return torch, network, [{"x": torch.tensor(x), "labels": torch.tensor(y)} for x, y in zip(X, Y, strict=True)]


def with_lightning():
    import lightning

    from keepstep.lightning import KeepStep

    torch, network, samples = make_torch_parts()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network

        def training_step(self, batch):
            begin_step(self.global_step)
            loss = (network(batch["x"]) - batch["labels"]).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.05)

    best = lightning.pytorch.callbacks.ModelCheckpoint("out", monitor="loss")
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, logger=False, callbacks=[KeepStep(), best])
    trainer.fit(Module(), torch.utils.data.DataLoader(samples, 4, shuffle=True))
    return [*network.state_dict().values(), trainer.global_step, best.best_model_score]


def with_transformers():
    import transformers

    from keepstep.transformers import KeepStep

    torch, network, samples = make_torch_parts()

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = network

        def forward(self, x, labels):
            if self.training:
                begin_step(trainer.state.global_step)
            return {"loss": (network(x) - labels).square().mean()}

    each_epoch = {"eval_strategy": "epoch", "save_strategy": "epoch", "metric_for_best_model": "loss"}
    arguments = transformers.TrainingArguments(
        "out", use_cpu=True, num_train_epochs=3, per_device_train_batch_size=4, learning_rate=0.05, **each_epoch
    )
    trainer = transformers.Trainer(Model(), arguments, train_dataset=samples, eval_dataset=samples, callbacks=[KeepStep()])
    trainer.train()
    return [*network.state_dict().values(), trainer.state.global_step, trainer.state.best_metric]


results = {"keras": with_keras, "lightning": with_lightning, "transformers": with_transformers}[sys.argv[1]]()
with open("result.json", "w") as file:
    json.dump(np.concatenate([np.asarray(result, float).ravel() for result in results]).tolist(), file)
