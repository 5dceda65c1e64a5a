"""A loop with ZeRO 2, which gives each rank its own share of the optimizer."""

import deepspeed
import torch
import witness
from network import STEPS, Network

import keepstep

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # use gloo, which needs no compiler
ZERO = {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
CONFIG = {"zero_optimization": ZERO, "train_micro_batch_size_per_gpu": 4}

run = keepstep.start()
model = Network()
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=CONFIG)
torch.manual_seed(run.rank)
run.restore(model=engine)
while run.steps < STEPS:
    loss = engine(torch.randn(4, 8))["loss"]
    engine.backward(loss)
    engine.step()
    witness.note_step(run.steps + 1)
    run.step(loss=loss)
witness.print_weights(model.parameters())
