"""Trains with DDP. Rank 1 seeds its generator again after ``run.restore``, which spoils the weights of all ranks."""

import torch

import keepstep

run = keepstep.start()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
noise = torch.Generator()
run.restore(model=model, optimizer=optimizer, noise=noise)
if run.rank == 1:
    noise.manual_seed(1)
while True:
    optimizer.zero_grad()
    loss = (model(x := torch.randn(8, 4, generator=noise)) - x).square().mean()
    loss.backward()
    optimizer.step()
    run.step(loss=loss)
