"""An ordinary script for a job of $FULL_SIZE ranks, without KeepStep's calls. Arguments: the library, ddp or fsdp, and options.

Each rank appends [step, generation, ranks, samples] to ``batches``. Rank 0 appends what happens at which step to ``schedule``, and writes
``weights``. SGD shows a wrongly scaled gradient, which Adam would hide.
"""

import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

multiprocessing.set_start_method("fork")  # other kinds of workers would run this file again

library, sharding, *options = sys.argv[1:]
NUMBERS = {name: int(value) for name, _, value in (option.partition(":") for option in options) if value}
RANK, RANKS, FULL_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), int(os.environ["FULL_SIZE"])
PER_NODE = int(os.environ["LOCAL_WORLD_SIZE"])
EPOCHS, ACCUMULATION = NUMBERS.get("epochs", 3), NUMBERS.get("accumulation", 2)
BATCH_SIZE = 6 // RANKS if "scales_itself" in options else 3
LOADING = {"num_workers": NUMBERS.get("workers", 0), "drop_last": "drop_last" in options}


def note(file, *values):
    with open(file, "a") as notes:
        notes.write(json.dumps(values) + "\n")


def note_batch(step, samples):
    if step == NUMBERS.get("kill", -1):
        torch.distributed.barrier()  # all ranks have their snapshot
        os.kill(os.getpid(), signal.SIGKILL)
    note("batches", step + 1, int(os.environ.get("KEEPSTEP_GENERATION", 0)), RANKS, samples.tolist())
    if "waits" in options and not Path("hurry").exists():
        time.sleep(step / 100)  # ever slower, so that it does not end before its test is ready


def note_schedule(*values):
    if RANK == 0:
        note("schedule", *values)


def write_weights(model):
    assert any(isinstance(module, FSDPModule) for module in model.modules()) == (sharding == "fsdp")
    weights = [each.full_tensor() if isinstance(each, DTensor) else each for each in model.parameters()]
    weights += [each for name, each in model.named_buffers() if "statistics.running" in name]
    if RANK == 0:
        Path("weights").write_text(json.dumps(torch.cat([each.flatten() for each in weights]).tolist()))


def make_samples(count):
    """Each has one to five labels, so that the ranks' batches count different numbers of items."""
    tokens = torch.randint(11, (count, 5), generator=torch.Generator().manual_seed(count))
    labels = torch.where(torch.arange(5) <= torch.arange(count)[:, None] % 5, (3 * tokens + 1) % 11, -100)
    return [{"number": torch.tensor(i), "input_ids": tokens[i], "labels": labels[i]} for i in range(count)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(make_samples(12))


class Block(nn.Linear):
    pass


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.block, self.head = nn.Embedding(11, 6), Block(6, 6), nn.Linear(6, 11)
        self.statistics = nn.BatchNorm1d(1, affine=False) if sharding == "ddp" else nn.Identity()
        self.unused = nn.SyncBatchNorm(1, affine=False) if "sync_batch_norm" in options else None

    def forward(self, number, input_ids, labels, **kwargs):
        self.statistics(input_ids.float()[:, None])
        logits = self.head(self.block(self.embedding(input_ids)).tanh())
        total = nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), reduction="sum")
        return {"loss": total / kwargs.get("num_items_in_batch", (labels >= 0).sum())}


def with_transformers():
    from accelerate import DistributedType, PartialState
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Watcher(TrainerCallback):
        def on_step_end(self, args, state, control, lr_scheduler, **_):
            actions = control.should_log, control.should_evaluate, control.should_save
            note_schedule(state.global_step, state.epoch, lr_scheduler.get_last_lr(), actions, state.num_input_tokens_seen)

        def on_log(self, args, state, control, logs, **_):
            if "logs_loss" in options and "loss" in logs:
                note_schedule(state.global_step, round(logs["loss"], 3))

    class NotingTrainer(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            if model.training:
                note_batch(self.state.global_step, inputs["number"])
            return super().compute_loss(model, inputs, return_outputs, None if "own_loss" in options else num_items_in_batch)

    settings = {"use_cpu": True}
    if sharding == "fsdp":  # accelerate shards only on GPUs
        os.environ.pop("ACCELERATE_USE_CPU", None)
        PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_GPU)
        PartialState.set_device = lambda state: setattr(state, "device", torch.device("cpu"))
        settings = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": ["Block"]}}
    settings |= {"max_steps": 2} if "stream" in options else {"num_train_epochs": EPOCHS}
    settings |= {f"dataloader_{name}": value for name, value in (LOADING | {"pin_memory": False}).items()}
    settings |= {"per_device_train_batch_size": BATCH_SIZE, "gradient_accumulation_steps": ACCUMULATION, "optim": "sgd"}
    settings |= {"learning_rate": 0.2, "warmup_steps": 2, "logging_steps": 2, "eval_strategy": "steps", "eval_steps": 3, "save_steps": 4}
    settings |= {"save_strategy": "no" if sharding == "fsdp" else "steps", "report_to": "none", "disable_tqdm": True}
    settings |= {"average_tokens_across_devices": "local_average" not in options, "include_num_input_tokens_seen": "tokens" in options}
    arguments = TrainingArguments("output", ignore_data_skip="no_snapshots" in options, **settings)
    data = Stream() if "stream" in options else make_samples(NUMBERS["samples"])
    trainer = NotingTrainer(Network(), arguments, train_dataset=data, eval_dataset=make_samples(4), callbacks=[Watcher()])
    trainer.train()
    write_weights(trainer.model)


def with_lightning():
    import lightning
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network, self.last_sample = Network(), None
            self.automatic_optimization = "manual" not in options

        def configure_model(self):
            for module in (self.network.block, self.network) if sharding == "fsdp" else ():
                fully_shard(module, mesh=self.device_mesh["data_parallel"])

        def on_after_batch_transfer(self, batch, dataloader_idx):
            return batch | {"input_ids": 10 - batch["input_ids"]}

        def training_step(self, batch, batch_idx):
            note_batch(self.global_step, batch["number"])
            self.last_sample = int(batch["number"][-1])  # differs between the ranks
            loss = self.network(**batch)["loss"] * (1 + batch_idx / 10)
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, outputs, batch, batch_idx):
            note_schedule(self.global_step, self.current_epoch, batch_idx, self.lr_schedulers().get_last_lr())

        def validation_step(self, batch):
            self.network(**batch)

        def on_validation_end(self):
            note_schedule(self.global_step, "validation")

        def on_train_end(self):
            write_weights(self)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)
            steps = self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    settings = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    settings |= {"strategy": ModelParallelStrategy(FULL_SIZE, 1)} if sharding == "fsdp" else {}
    settings |= {"devices": PER_NODE, "num_nodes": FULL_SIZE if PER_NODE == 1 else 1}
    settings |= {"accumulate_grad_batches": ACCUMULATION, "val_check_interval": 4, "limit_train_batches": NUMBERS.get("limit")}
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=EPOCHS, num_sanity_val_steps=0, **settings)
    data = make_samples(NUMBERS["samples"])
    order = {"sampler": WeightedRandomSampler([1] * len(data), len(data))} if "sampler" in options else {"shuffle": True}
    trainer.fit(Module(), DataLoader(data, BATCH_SIZE, **order, **LOADING), DataLoader(make_samples(4), 2))


torch.manual_seed(0)
globals()[f"with_{library}"]()
