"""Trains with state that is saved and state that is not."""

import torch

import keepstep
from keepstep.dataloading.seek_checks import global_generator_states, has_drawn
from tests.accelerators.subclasses import LowBitMomentum

run = keepstep.start()
model = torch.nn.Linear(4, 4).to(run.device)
optimizer, draw = LowBitMomentum(model.parameters()), torch.Generator()
saved, forgotten = {"mean": torch.zeros(4, device=run.device)}, torch.nn.Linear(4, 4).to(run.device)
run.restore(model=model, optimizer=optimizer, saved=saved)
while run.steps < 3:
    before = global_generator_states()
    batch = torch.randn(2, 4, device=run.device) + forgotten.bias.detach()
    print(f"drew= {has_drawn(before, global_generator_states())}")
    with torch.autocast(run.device.type, torch.bfloat16):
        output = model(batch + torch.rand((), generator=draw))
    print(f"dtype= {output.dtype}")
    output.float().square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    saved["mean"].lerp_(batch[0], 0.1)
    forgotten.bias.data.lerp_(batch[1], 0.1)
    run.step(loss=output.detach().mean())
