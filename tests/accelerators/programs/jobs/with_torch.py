"""Trains with fully_shard."""

import torch
from held import STEPS, Model, hold, report, samples
from torch.distributed.fsdp import fully_shard

import keepstep
from keepstep.data import Batches

run = keepstep.start()
model = fully_shard(Model().to(run.device))
optimizer = torch.optim.AdamW(model.parameters())
data = Batches(len(dataset := samples()), batch_size=8, seed=1)
torch.manual_seed(run.rank)
run.restore(model=model, optimizer=optimizer, data=data)
batches = data.loader(dataset).forever()
while run.steps < STEPS:
    optimizer.zero_grad()
    loss = model(next(batches)["inputs"].to(run.device))["loss"]
    loss.backward()
    optimizer.step()
    hold(run.steps + 1)
    run.step(loss=loss)
report(parameter.full_tensor() for parameter in model.parameters())
