"""A Lightning script without any line for KeepStep: 4 epochs of 3 steps.

ARGS: options. ``kill:N`` kills the ranks when N batches are done, and ``kill:end`` when the last epoch is.
"""

import csv
import fractions
import hashlib
import importlib
import os
import signal
import sys
import warnings

import torch
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

options = os.environ["ARGS"].split()
L = importlib.import_module(os.environ.get("LIGHTNING_PACKAGE", "lightning.pytorch"))
RANKS = int(os.environ["WORLD_SIZE"])
batches = []  # of this process
warnings.simplefilter("ignore")


def fail_at(place):
    if f"kill:{place}" in options:
        if RANKS > 1:
            torch.distributed.barrier()
        os.kill(os.getpid(), signal.SIGKILL)


class Module(L.LightningModule):
    def __init__(self, share=fractions.Fraction(1, 3), lr=0.02):  # torch.load refuses a Fraction by default
        super().__init__()
        if "hyperparameters" in options:
            self.save_hyperparameters(logger=False)
        self.lr, self.mean_loss = lr, MeanMetric()
        self.backbone = nn.Sequential(nn.Linear(3, 5), nn.Identity() if "no_norm" in options else nn.BatchNorm1d(5), nn.Tanh())
        self.head = nn.Sequential(nn.Dropout(0 if "steady" in options else 0.2), nn.Linear(5, 1))
        self.register_buffer("offset", torch.zeros(1), persistent=False)

    def forward(self, x):
        return (self.head(self.backbone(x)) + self.offset - x.prod(1, keepdim=True)).square().mean()

    def training_step(self, batch):
        self.offset += 0.01 * ("ema" in options)
        self.log("loss", loss := self(batch), batch_size=4)
        self.mean_loss(loss)
        self.log("mean_loss", self.mean_loss, on_step=False, on_epoch=True, batch_size=4)
        return loss

    def on_train_epoch_end(self):
        self.log("age", float(self.current_epoch), batch_size=4)

    def validation_step(self, batch):
        self.log("score", self(batch), batch_size=4)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam([param for param in self.parameters() if param.requires_grad], self.lr)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]


class IteratorModule(Module):
    def training_step(self, dataloader_iter):
        return super().training_step(next(dataloader_iter)[0])


class Failure(L.Callback):
    def on_fit_start(self, *_):
        fail_at("start")

    def on_train_batch_start(self, trainer, *_):
        fail_at(12 * fold + trainer.global_step)
        batches.append(None)

    def on_train_end(self, *_):
        fail_at("end")


class OddState(L.Callback):
    def state_dict(self):
        return {"share": fractions.Fraction(1, 3)}


class Reader(L.Callback):
    def on_load_checkpoint(self, *_):
        self.has_read = True

    def __init__(self):
        self.has_read = False


class Gradual(L.callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.backbone, train_bn=False)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == 1:
            self.make_trainable(module.backbone[1])
            optimizer.add_param_group({"params": module.backbone[1].parameters()})
        if epoch == 2:
            self.make_trainable(module.backbone[0])
            optimizer.param_groups[1]["params"] += module.backbone[0].parameters()


class OwnCalls(L.Callback):
    def on_train_start(self, trainer, module):
        self.run = importlib.import_module("keepstep").start()
        self.run.restore(net=module)

    def on_train_epoch_end(self, *_):
        self.run.step()
        print("own_steps=", self.run.steps)


class Probe(L.Callback):
    def on_train_epoch_end(self, *_):
        L.Trainer(accelerator="cpu", max_steps=1, barebones=True).fit(Module(), DataLoader(torch.randn(4, 3), 4))


CALLBACKS = {
    "probe": Probe,
    "swa": lambda: L.callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=2, annealing_epochs=9),
    "ema": lambda: L.callbacks.EMAWeightAveraging(decay=0.7, update_starting_at_step=3),
    "backbone": lambda: L.callbacks.BackboneFinetuning(1, lambda _: 1.3),
    "gradual": Gradual,
    "odd_state": OddState,
    "reader": Reader,
    "own_calls": OwnCalls,
}


def train():
    torch.manual_seed(fold)
    data, module = torch.randn(12 * RANKS, 3), IteratorModule() if "iterator" in options else Module()
    folder = f"runs/{os.getpid()}" if "new_folder" in options else "runs"
    saving = {"save_weights_only": "weights_only" in options, "save_on_train_epoch_end": True}
    best = L.callbacks.ModelCheckpoint(monitor="age", filename="best-{epoch}", **saving)  # the first epoch stays the best
    latest = L.callbacks.ModelCheckpoint(save_last="last" in options, **saving)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=1 if "one_device" in options else RANKS,
        max_epochs=4,
        logger=L.loggers.CSVLogger(folder, version=f"fold{fold}"),
        log_every_n_steps=1,
        limit_val_batches=0 if "no_validation" in options else 1,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[Failure(), best, latest, *(CALLBACKS[name]() for name in options if name in CALLBACKS)],
    )
    loaders = DataLoader(data, 4, shuffle="steady" not in options), DataLoader(data, 4)
    if "tuner" in options:
        importlib.import_module(f"{L.__name__}.tuner").Tuner(trainer).lr_find(module, *loaders, num_training=3, update_attr=False)
    if "mismatch" in options:
        importlib.import_module("keepstep.patches.trainers").FIT_LOOP.needs["fit_loop"] += " renamed"
    trainer.fit(module, *loaders, ckpt_path="last" if "last" in options else None)
    if "export" in options:
        trainer.save_checkpoint(latest.best_model_path, weights_only=True)
    digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in (*module.state_dict().values(), module.offset)))
    facts = trainer.global_step, trainer.max_epochs, getattr(module.backbone[1], "momentum", None)
    print("result=", digest.hexdigest(), facts, os.path.basename(best.best_model_path), os.path.exists(best.best_model_path))
    if os.environ["RANK"] == "0":
        with open(f"{trainer.logger.log_dir}/metrics.csv") as file:
            print("history=", list(csv.reader(file)))


if "broken_log" in options:
    importlib.import_module("keepstep.patches.trainers").CSV_HISTORY.needs["ExperimentWriter"] += " renamed"
if "old_torch" in options:  # as if torch lacked a module that our snapshots need
    for name in (
        "keepstep.lightning",
        "keepstep.integrations.lightning.callback",
        "keepstep.integrations.lightning.snapshot_fit",
        "keepstep.integrations.lightning.builtin_callbacks",
    ):
        sys.modules.pop(name, None)
    sys.modules["torch.optim.swa_utils"] = None
for fold in range("skip_fold" in options, 1 + ("folds" in options)):  # noqa: B007
    train()
print("batches=", len(batches))
