"""A plain loop with ZeRO 2, which gives each rank its own share of the optimizer."""

import deepspeed
import torch
from held import STEPS, Model, hold, report

import keepstep

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # use gloo, which needs no compiler
ZERO = {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
CONFIG = {"zero_optimization": ZERO, "train_micro_batch_size_per_gpu": 4}

run = keepstep.start()
model = Model().layers
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=CONFIG)
torch.manual_seed(run.rank)
run.restore(model=engine)
while run.steps < STEPS:
    inputs = torch.randn(4, 8)
    loss = (engine(inputs) - inputs).pow(2).mean()
    engine.backward(loss)
    engine.step()
    hold(run.steps + 1)
    run.step(loss=loss)
report(model.parameters())
