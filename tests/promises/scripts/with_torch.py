"""A loop with KeepStep's four calls. Arguments: ddp or fsdp, the number of steps, and optionally elastic or forgetful."""

import sys

import torch
import witness
from network import Network, make_samples
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import keepstep
from keepstep.data import Batches

wrapper, steps, *options = sys.argv[1:]
run = keepstep.start()
model = {"ddp": DistributedDataParallel, "fsdp": fully_shard}[wrapper](Network())
optimizer = torch.optim.AdamW(model.parameters())
inputs = torch.stack([sample["inputs"] for sample in make_samples()])
data = Batches(len(inputs), batch_size=8, seed=1)
torch.manual_seed(run.rank)
if "forgetful" in options:
    run.restore(model=model, data=data)
else:
    run.restore(model=model, optimizer=optimizer, data=data, elastic="elastic" in options)
batches = data.forever()
while run.steps < int(steps) and not run.should_stop:
    indexes = next(batches)
    optimizer.zero_grad()
    loss = model(inputs[indexes])["loss"]
    loss.backward()
    optimizer.step()
    witness.note_step(run.steps + 1, *indexes.tolist())
    run.step(loss=loss)
witness.print_weights(parameter.full_tensor() if wrapper == "fsdp" else parameter for parameter in model.parameters())
