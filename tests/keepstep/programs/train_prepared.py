"""Trains 3 epochs with accelerate or fabric, the first argument, and prints a digest of all state at the end.

An epoch has 5 batches for each rank, with an update after every second one and after the last. Each batch is a step. After an epoch,
and with fabric also inside it, an evaluation reads the start of another loader, which shares a generator with the first.
Options: ``scaler`` (fabric only), ``stateful`` (torchdata's loaders), ``attributes`` (an AttributeDict), ``workers``,
``hidden`` (no variable has the prepared model), and ``kill:N`` (in the step after N).
"""

import hashlib
import multiprocessing
import os
import signal
import sys
from itertools import islice

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import keepstep

multiprocessing.set_start_method("fork")  # other kinds of workers would run this file again

LIBRARY, *OPTIONS = sys.argv[1:]
RANKS = int(os.environ["WORLD_SIZE"])


class Noisy(TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] + torch.rand(())


class Counter:
    updates = 0

    def state_dict(self):
        return {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]


torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Dropout(0.2), torch.nn.Linear(5, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
counter, generator = Counter(), torch.Generator().manual_seed(2)
kind = StatefulDataLoader if "stateful" in OPTIONS else DataLoader
loader, validation = (
    kind(Noisy(torch.randn(10 * RANKS, 4)), 2, shuffle=True, generator=generator, num_workers=workers)
    for workers in (2 * ("workers" in OPTIONS), 0)
)
state = {"epochs": 0, "scores": []}
scores = state["scores"]

if LIBRARY == "accelerate":
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model, optimizer, schedule, loader, validation = accelerator.prepare(model, optimizer, schedule, loader, validation)
    accelerator.register_for_checkpointing(counter)
    parts = {"accelerator": accelerator}
    if "hidden" in OPTIONS:
        model = [model]
else:
    from lightning.fabric import Fabric
    from lightning.fabric.plugins import MixedPrecision
    from lightning.fabric.utilities import AttributeDict

    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
    plugins = [MixedPrecision("16-mixed", "cpu", scaler)] if "scaler" in OPTIONS else []
    fabric = Fabric(accelerator="cpu", strategy="ddp" if RANKS > 1 else "auto", devices=RANKS, plugins=plugins)
    fabric.launch()
    model, optimizer = fabric.setup(model, optimizer)
    loader, validation = fabric.setup_dataloaders(loader, validation)
    state |= {"model": model, "optimizer": optimizer, "schedule": schedule, "counter": counter, "loaders": [loader, validation]}
    state = AttributeDict(state) if "attributes" in OPTIONS else state
    parts = {}


def train_with_accelerate(batch, updates):
    with accelerator.accumulate(model):
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()


def train_with_fabric(batch, updates):
    with fabric.no_backward_sync(model, enabled=not updates):
        fabric.backward(model(batch).square().mean())
    if updates:
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()


@torch.no_grad()
def evaluate(batches):
    scores.append(sum(model(batch).sum().item() for batch in islice(validation, batches)))


run = keepstep.start()
print(f"start= {run.restore(state=state, **parts).step}")
print(f"model= {type(run.parts['model']).__name__}")
for _ in run.epochs(3):
    state["epochs"] += 1
    for index, batch in run.enumerate(loader):
        updates = index % 2 == 1 or index == len(loader) - 1
        (train_with_accelerate if LIBRARY == "accelerate" else train_with_fabric)(batch, updates)
        counter.updates += updates
        if index == 1 and LIBRARY == "fabric":
            evaluate(batches=2)
        if f"kill:{run.steps}" in OPTIONS:
            dist.barrier()
            os.kill(os.getpid(), signal.SIGKILL)
        run.step()
    evaluate(batches=3)
    schedule.step()
scale = scaler.get_scale() if "scaler" in OPTIONS else None
values = [state["epochs"], scores, counter.updates, scale, *(weight.tolist() for weight in model.parameters())]
print(f"digest= {hashlib.sha256(repr(values).encode()).hexdigest()}")
