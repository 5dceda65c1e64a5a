"""A DDP script that knows nothing of KeepStep. It saves after each epoch, and resumes from the file in its argument."""

import os
import sys

import torch
import torch.distributed as dist
import witness
from network import Network, make_samples
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Network())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
sampler = DistributedSampler(make_samples())
loader = DataLoader(make_samples(), 4, sampler=sampler)
finished_epochs = 0
if sys.argv[1:]:
    finished_epochs, weights = torch.load(sys.argv[1])
    model.load_state_dict(weights)
for epoch in range(finished_epochs, 3):
    sampler.set_epoch(epoch)
    torch.manual_seed(epoch)
    for step, batch in enumerate(loader, epoch * len(loader) + 1):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        witness.note_step(step)
    if dist.get_rank() == 0:
        torch.save((epoch + 1, model.state_dict()), f"epoch-{epoch}.pt")
witness.print_weights(model.parameters())
if "NOTES" not in os.environ:
    del model  # a bare run can deadlock at exit if DDP outlives its group of gloo. A job must not
dist.destroy_process_group()
