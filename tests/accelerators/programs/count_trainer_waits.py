"""Trains with Lightning or transformers, without and with the callback, and prints how often each step waited for the device."""

import sys
from itertools import pairwise

import lightning
import torch
import transformers

import keepstep.lightning
import keepstep.transformers
from keepstep.frameworks.pytorch.step_counter import stop_counting
from tests.accelerators.counters import count

STEPS, SAMPLES = 10, [{"x": torch.ones(4)}] * 12  # three steps per epoch
counts = []


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def forward(self, x):
        counts.append(count("syncs"))
        return {"loss": self.layer(x).square().mean()}

    def training_step(self, batch, index):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def fit(callbacks):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(devices=1, max_steps=STEPS, accumulate_grad_batches=2, callbacks=callbacks, **quiet)
    trainer.fit(Model(), torch.utils.data.DataLoader(SAMPLES, batch_size=2))


def train(callbacks):
    sizes = {"max_steps": STEPS, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    arguments = transformers.TrainingArguments("out", save_strategy="no", disable_tqdm=True, logging_nan_inf_filter=False, **sizes)
    transformers.Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=callbacks).train()


stop_counting()  # without the callback, KeepStep would read the optimizer's count in the first two steps
for name, callbacks in (("without", []), ("with", [getattr(keepstep, sys.argv[1]).KeepStep()])):
    counts.clear()
    {"lightning": fit, "transformers": train}[sys.argv[1]](callbacks)
    print(f"{name}=", *(after - before for before, after in pairwise(counts[::2])))
