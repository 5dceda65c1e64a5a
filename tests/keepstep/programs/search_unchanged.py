"""Several trainings from one place, without any KeepStep call. ARGS: the library. TRIALS has "<rate>x<width>" for each training.

A Keras trial that is named again trains the same model again. It prints the batches that each one has trained, and its weights.
"""

import os
import sys
from functools import cache

import numpy as np

library, batches = sys.argv[1], []
x = np.ones((2, 2), "float32")


def count_batch(*_, **__):
    batches[-1] += 1


def train_torch(rate, width):
    import lightning
    import torch
    import transformers

    class Model(lightning.LightningModule):
        def __init__(self, seed, folder, rate):
            super().__init__()
            self.save_hyperparameters()
            self.seed, self.rate, self.weight = seed, rate, torch.nn.Parameter(torch.ones(2, width))

        def forward(self, x):
            count_batch()
            return {"loss": (x @ self.weight).square().mean()}

        def training_step(self, batch):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), rate)

    model = Model(os.getpid(), f"run-{os.getpid()}", rate)
    if library == "lightning":
        trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False)
        trainer.fit(model, torch.utils.data.DataLoader(x))
    else:
        options = {"learning_rate": rate, "max_steps": 2, "save_steps": 1}
        arguments = transformers.TrainingArguments(f"out-{len(batches)}", use_cpu=True, report_to=[], disable_tqdm=True, **options)
        transformers.Trainer(model, arguments, train_dataset=[{"x": x[0]}]).train()
    return model.weight.sum().item()


@cache
def build_keras(keras, rate, width):
    model = keras.Sequential([keras.layers.Dense(width, kernel_initializer="ones")])
    model.compile(keras.optimizers.SGD(rate), "mse")
    return model


def train_keras(rate, width):
    import keras

    model = build_keras(keras, rate, width)
    model.fit(x, x[:, :1], 1, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=count_batch)])
    return float(model.get_weights()[0].sum())


def run_trial(trial):
    rate, width = trial.split("x")
    batches.append(0)
    return (train_keras if library == "keras" else train_torch)(float(rate), int(width))


print("\nweights=", list(map(run_trial, os.environ["TRIALS"].split())), "\nbatches=", batches, flush=True)
