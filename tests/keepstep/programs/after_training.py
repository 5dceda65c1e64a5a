"""Trains twice without any line for KeepStep, and copies and frees each trainer. SIGTERM then ends it. ARGS: the library."""

import copy
import gc
import os
import pickle
import signal
import sys
import types
import weakref

import lightning
import torch
from transformers import Trainer, TrainingArguments

ROWS = [{"x": torch.full((2,), row / 6)} for row in range(6)]
batches = []


class Net(torch.nn.Linear):
    __module__ = "models"

    def forward(self, x):
        batches.append(len(x))
        return {"loss": super().forward(x).square().mean()}


class Module(lightning.LightningModule):
    __module__ = "models"

    def __init__(self, net):
        super().__init__()
        self.net = net

    def training_step(self, batch):
        return self.net(**batch)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def with_lightning(net):
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True)
    trainer.fit(Module(net), torch.utils.data.DataLoader(ROWS, 2))
    assert b"keepstep." not in pickle.dumps(trainer)
    return trainer, trainer.optimizers[0]


def with_transformers(net):
    arguments = TrainingArguments("out", use_cpu=True, max_steps=3, save_strategy="no", report_to=[], disable_tqdm=True)
    trainer = Trainer(net, arguments, train_dataset=ROWS)
    trainer.train()
    twin = copy.deepcopy(trainer)
    assert twin.evaluate.__self__ is twin
    return trainer, trainer.optimizer.optimizer


def train(seed):
    torch.manual_seed(seed)
    net = Net(2, 1)
    trainer, optimizer = globals()[f"with_{sys.argv[1]}"](net)
    print(f"\nweights{seed}=", net.weight.tolist())
    return [weakref.ref(each) for each in (net.weight, net.weight.untyped_storage(), optimizer, trainer)]


sys.modules["models"] = types.SimpleNamespace(Net=Net, Module=Module)  # where pickle finds them
for seed in range(2):
    references = train(seed)
    gc.collect()
    assert [each() for each in references if each() is not None] == []
print("batches=", len(batches), flush=True)
os.kill(os.getpid(), signal.SIGTERM)
