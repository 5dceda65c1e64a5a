"""Ordinary scripts for Lightning and the Hugging Face Trainer: 3 epochs of 7 batches, which make 4 steps each.

ARGS: the library, then options. ``kill:N`` kills the ranks right after step N, and ``term:N`` sends them SIGTERM.
"""

import copy
import hashlib
import multiprocessing
import os
import random
import signal
import sys
import time

import lightning
import numpy as np
import pytorch_lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, WeightedRandomSampler
from torchmetrics import MeanMetric
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments, set_seed

import keepstep.lightning
import keepstep.run.api
import keepstep.transformers

multiprocessing.set_start_method("fork")  # other kinds of workers would run this file again

library, *options = os.environ["ARGS"].split()
L = pytorch_lightning if "old_name" in options else lightning.pytorch
RANKS = int(os.environ["WORLD_SIZE"])
WORKERS = 2 * ("workers" in options)
EPOCHS, MAX_STEPS = 3, 10 if "max_steps" in options else -1
PARTS = {"elastic": True} if "elastic" in options else {}
RATE, PATIENCE = (0.002, 50) if "new_settings" in options else (0.01, 1 if "early" in options else 100)
WORSENS = "worsens" in options  # the highest loss counts as the best, which is that of the first epoch
loaded, losses = 0, []
if "background" in options:
    os.environ["KEEPSTEP_BACKGROUND_MB"] = "0"


def step_and_fail(run, step=keepstep.run.api.Run.step, **values):
    np.testing.assert_allclose(float(values["loss"]), np.mean(losses), rtol=1e-5)
    losses.clear()
    logged = " ".join(run._agent.trainer_logs)
    step(run, **values)
    if "background" in options:
        assert run._snapshots.background.async_copy
        if f"kill:{run.job_steps}" in options:
            run._snapshots.wait_for_copy()
    print(f"\nstep={run.job_steps} {float(values['loss'])} {logged}", flush=True)
    if f"kill:{run.job_steps}" in options:
        torch.distributed.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    if f"term:{run.job_steps}" in options:
        os.kill(os.getpid(), signal.SIGTERM)


class Noisy(Dataset):
    def __init__(self, count, noise=0.1):
        self.x, self.noise = torch.randn(count, 4) + (time.time() % 1 if "unseeded" in options else 0), noise

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        global loaded
        loaded += self.noise > 0
        return {"x": self.x[i] + self.noise * (torch.rand(4) + random.random() + np.random.rand()), "labels": self.x[i].sum()}


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return (self.data[i] for i in torch.randperm(len(self.data)))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 1))
        self.weight_of_loss = 1.0

    def forward(self, x, labels):
        time.sleep(0.25 * ("slow" in options and self.training))
        loss = self.weight_of_loss * (self.layers(x).squeeze(1).float() - labels).square().mean()
        if self.training:
            loss = loss * (torch.nan if "nan" in options else 1)
            losses.append(loss.item())
        return {"loss": loss}

    def begin_epoch(self, epoch):
        self.weight_of_loss = 1 / (1 + epoch)
        self.layers[0].bias.data *= 0.9  # must not happen twice


class Diary:
    """Plain attributes, as users keep them in their callbacks."""

    def __init__(self):
        self.average, self.weights, self.validations, self.epochs = copy.deepcopy(net), [], 0, 0

    def note_step(self):
        self.weights.append(net.layers[3].bias.detach().clone())
        for averaged, weight in zip(self.average.parameters(), net.parameters(), strict=True):
            averaged.data.lerp_(weight.data, 0.3)

    def facts(self):
        return self.average.layers[3].bias.item(), float(sum(self.weights)), self.validations, self.epochs


class LightningDiary(Diary, L.Callback):
    def on_train_epoch_start(self, *_):
        self.epochs += 1

    def on_train_batch_end(self, *_):
        self.note_step()

    def on_validation_end(self, *_):
        self.validations += 1


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.automatic_optimization = net, "manual" not in options
        self.backbone, self.strict_loading = nn.BatchNorm1d(4).requires_grad_(False), False  # its statistics still change
        net.layers.train("unfreeze" not in options)
        self.mean = MeanMetric()

    def state_dict(self):
        return {key: value for key, value in super().state_dict().items() if not ("backbone" in options and "backbone" in key)}

    def on_train_epoch_start(self):
        net.begin_epoch(self.current_epoch)
        if self.current_epoch == 1:
            net.layers.train()

    def training_step(self, batch, index):
        loss = net(**batch)["loss"]
        self.mean.update(self.backbone(batch["x"])[0] + self.backbone.running_mean)
        self.log("train_loss", loss, on_epoch="average" in options)
        if "manual" in options:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def validation_step(self, batch, index):
        self.log("val_loss", net(**batch)["loss"], sync_dist=True)

    def configure_optimizers(self):
        optimizer, kinds = torch.optim.AdamW(self.parameters(), RATE), torch.optim.lr_scheduler
        plateau = {"scheduler": kinds.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9), "monitor": "val_loss"}
        each_step = {"scheduler": kinds.CosineAnnealingLR(optimizer, 30 + self.trainer.estimated_stepping_batches), "interval": "step"}
        return [optimizer], [each_step, kinds.StepLR(optimizer, 1, 0.9), plateau]


def with_lightning():
    if "own_disk" in options:  # each rank sees other files under the same path
        os.makedirs(disk := os.path.join(os.environ["OUT"], os.environ["RANK"]), exist_ok=True)
        os.chdir(disk)
        os.environ["OUT"] = "/proc/self/cwd"
    folder = os.environ["OUT"] if "own_resume" in options else None
    best = L.callbacks.ModelCheckpoint(folder, monitor="val_loss", mode="max" if WORSENS else "min", save_last=True)
    early = L.callbacks.EarlyStopping("val_loss", min_delta=100, patience=PATIENCE)
    finder = L.callbacks.LearningRateFinder(num_training_steps=2, update_attr=False)
    trainer = L.Trainer(
        accelerator="cpu",
        devices=1 if "one_device" in options else RANKS,
        max_epochs=EPOCHS,
        max_steps=MAX_STEPS,
        accumulate_grad_batches=1 if "manual" in options else 2,
        val_check_interval=3 if "max_steps" in options else None,
        plugins=[L.plugins.MixedPrecision("16-mixed", "cpu", scaler)] if scaler else [],
        default_root_dir=os.environ["OUT"],
        logger="no_logger" not in options and L.loggers.CSVLogger(os.environ["OUT"]),
        log_every_n_steps=3 if "curves" in options else 50,
        callbacks=[keepstep.lightning.KeepStep(**PARTS), best, early, *[finder] * ("finder" in options)],
    )
    if "no_line" in options:
        del trainer.callbacks[0]
    if "rate_monitor" in options:
        trainer.callbacks.append(L.callbacks.LearningRateMonitor())
    trainer.callbacks.append(diary := LightningDiary())
    generator = torch.Generator().manual_seed(5) if "generator" in options else None
    loading = {"batch_size": 4, "num_workers": WORKERS, "generator": generator}
    order = {"shuffle": "stream" not in options}
    if "weighted" in options:
        order = {"sampler": WeightedRandomSampler([1] * len(train), len(train), generator=torch.Generator().manual_seed(6))}
    loaders = DataLoader(train, **order, **loading), DataLoader(held_out, **loading)
    if "datamodule" in options:
        loaders = [L.LightningDataModule.from_datasets(train, held_out, batch_size=4)]
        loaders[0].state_dict = lambda: {"split": 1}
    for again in range(1 + ("twice" in options)):
        trainer.fit_loop.max_epochs += again
        trainer.fit(module := Module(), *loaders, ckpt_path="last" if "own_resume" in options else None)
    print("\nsettings=", trainer.optimizers[0].param_groups[0]["lr"], early.patience)
    if "exports" in options:
        module.load_state_dict(torch.load(best.best_model_path, weights_only=False)["state_dict"])
    mean = float(module.mean.mean_value)
    return trainer.global_step, trainer.current_epoch, float(best.best_model_score), early.wait_count, mean, diary.facts()


class EachEpoch(Diary, TrainerCallback):
    def on_epoch_begin(self, args, state, control, **rest):
        net.begin_epoch(state.epoch)
        self.epochs += 1

    def on_step_end(self, *_, **__):
        self.note_step()

    def on_evaluate(self, *_, **__):
        self.validations += 1


class Counting(Trainer):
    batches = 0

    def compute_loss(self, *args, **options):
        self.batches += 1
        self.scored = self.model_wrapped  # the losses of sentence-transformers keep DDP's wrapper too
        return super().compute_loss(*args, **options)


def with_transformers():
    when = "steps" if "max_steps" in options else "epoch"
    arguments = TrainingArguments(
        os.environ["OUT"],
        use_cpu="one_device" not in options,
        num_train_epochs=EPOCHS,
        max_steps=MAX_STEPS,
        lr_scheduler_type="inverse_sqrt" if "settings" in options else "linear",
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=RATE,
        eval_strategy=when,
        save_strategy=when,
        logging_steps=3,
        eval_on_start="scaler" in options,
        save_steps=3,
        metric_for_best_model="loss",
        greater_is_better=WORSENS,
        load_best_model_at_end="early" in options or "exports" in options,
        save_total_limit=1 if "exports" in options else None,
        dataloader_num_workers=WORKERS,
        auto_find_batch_size="finder" in options,
    )
    early = EarlyStoppingCallback(PATIENCE, 100)
    trainer = Counting(net, arguments, train_dataset=train, eval_dataset=held_out, callbacks=[diary := EachEpoch(), early])
    if "no_line" not in options:
        trainer.add_callback(keepstep.transformers.KeepStep(**PARTS))
    if scaler:  # accelerate creates one only on GPUs
        trainer.accelerator.scaler = scaler
    for _ in range(1 + ("twice" in options)):
        result = trainer.train(resume_from_checkpoint="own_resume" in options and bool(os.listdir(os.environ["OUT"])))
    print("\nsettings=", trainer.optimizer.param_groups[0]["lr"], early.early_stopping_patience)
    logged = [entry.get("loss", entry.get("eval_loss")) for entry in trainer.state.log_history]
    counts = early.early_stopping_patience_counter, trainer.batches
    return result.global_step, result.training_loss, trainer.state.best_metric, counts, logged, diary.facts()


keepstep.run.api.Run.step = step_and_fail
set_seed(1)
net, train, held_out = Net(), Noisy(28 * RANKS), Noisy(8, noise=0)
train = Stream(train) if "stream" in options else train
scaler = torch.amp.GradScaler("cpu", growth_interval=3) if "scaler" in options else None
facts = []
for fold in range(1 + ("folds" in options)):
    net = Net() if fold else net
    facts.append(with_lightning() if library == "lightning" else with_transformers())
digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in net.state_dict().values())).hexdigest()
sys.stdout.write(f"\nresult= {digest} {facts} {scaler and scaler.state_dict()}\nloaded= {loaded}\n")
