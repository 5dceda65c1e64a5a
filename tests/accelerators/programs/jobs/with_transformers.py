"""Trains with the Hugging Face Trainer. accelerate has a fixed list of devices, so the simulated one poses as a GPU."""

import os

import torch
from accelerate import DistributedType, PartialState
from held import STEPS, Model, hold, report, samples
from transformers import Trainer, TrainerCallback, TrainingArguments

from keepstep.transformers import KeepStep


class Holds(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        hold(state.global_step)


PartialState._prepare_backend = lambda *_: ("simccl", DistributedType.MULTI_GPU)
os.environ["ACCELERATE_TORCH_DEVICE"] = device = f"sim:{os.environ['LOCAL_RANK']}"
torch.accelerator.set_device_index(device)

model = Model()
arguments = TrainingArguments("output", max_steps=STEPS, per_device_train_batch_size=4, save_strategy="no", disable_tqdm=True)
Trainer(model, arguments, train_dataset=samples(), callbacks=[KeepStep(), Holds()]).train()
report(model.parameters())
