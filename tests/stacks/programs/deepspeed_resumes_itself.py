"""Trains with DeepSpeed and without KeepStep, and resumes from the engine's own checkpoint. Arguments: the stage, and what to forget."""

import os
import sys

import deepspeed
import torch

stage, forgotten = int(sys.argv[1]), sys.argv[2]
folder = f"{os.environ['KEEPSTEP_SHM']}/checkpoints"
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 16))
config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": {"stage": stage}}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
if os.path.exists(folder):
    engine.load_checkpoint(folder)
for step in range(engine.global_steps, 8):
    seed = step + 100 * engine.global_rank + (forgotten == "data") * int(os.environ["KEEPSTEP_GENERATION"])
    batch = torch.randn(8, 16, generator=torch.Generator().manual_seed(seed))
    engine.backward((engine(batch) - batch.sin()).square().mean())
    engine.step()
    if engine.global_steps == 5:
        engine.save_checkpoint(folder)
