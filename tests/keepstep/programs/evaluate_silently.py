"""Trains briefly, then evaluates four batches without output. Prints the status page's count of progress at each of them.

The trainers get lists of batches, so that no data loader shows progress for them.
"""

import os
import sys
from pathlib import Path

import keepstep
from keepstep.protocol.status_page import StatusPage

status_page, counts = StatusPage.open(Path(os.environ["KEEPSTEP_SHM"]) / "board-0"), []


def note(*_, **__):
    counts.append(status_page.read().progress)


def with_keras():
    import keras
    import numpy as np

    from keepstep.keras import KeepStep

    class Watch(keras.callbacks.Callback):
        def on_test_batch_end(self, batch, logs=None):
            note()

    run, x = keepstep.start(), np.ones((4, 1))
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(x, x, validation_data=(x, x), validation_batch_size=1, verbose=0, callbacks=[Watch(), KeepStep(run)])


def torch_parts():
    import torch

    class Net(torch.nn.Linear):
        def forward(self, x, labels):
            if not self.training:
                note()
            return {"loss": (super().forward(x) - labels).square().mean()}

    return torch, Net(1, 1), [{"x": torch.ones(1, 1), "labels": torch.ones(1, 1)}] * 4


def with_pytorch():
    torch, net, batches = torch_parts()
    run = keepstep.start()
    run.restore(model=net.eval())
    run.step()
    for batch in torch.utils.data.DataLoader(batches):
        net(**batch)


def with_lightning():
    import lightning.pytorch as L

    from keepstep.lightning import KeepStep

    torch, net, batches = torch_parts()

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, index):
            return net(**batch)["loss"]

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = L.Trainer(accelerator="cpu", max_epochs=1, num_sanity_val_steps=0, barebones=True, callbacks=[KeepStep()])
    trainer.fit(Module(), torch.utils.data.DataLoader(batches), (batch for batch in batches))


def with_transformers():
    from transformers import Trainer, TrainingArguments

    from keepstep.transformers import KeepStep

    _, net, batches = torch_parts()
    arguments = TrainingArguments("out", use_cpu=True, max_steps=1, eval_strategy="epoch", save_strategy="no", disable_tqdm=True)
    trainer = Trainer(net, arguments, train_dataset=batches, eval_dataset=batches, callbacks=[KeepStep()])
    trainer.get_eval_dataloader = lambda *_: batches
    trainer.train()


globals()[f"with_{sys.argv[1]}"]()
print("\ncounts=", *counts)
