"""A plain loop with accelerate and FSDP."""

import os

import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin
from stack import BATCH, EVERY, args, finish_step, llama, print_weights

import keepstep

run = None if args.own_checkpoints else keepstep.start()
accelerator, model = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(2, auto_wrap_policy="transformer_based_wrap")), llama()
model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
if run:
    run.restore(accelerator=accelerator)
    done = run.steps
elif done := max(map(int, filter(str.isdigit, os.listdir())), default=0):
    accelerator.load_state(str(done))
for step in range(done + 1, args.steps + 1):
    ids = torch.randint(256, (2, BATCH, 16), generator=torch.Generator().manual_seed(step))[accelerator.process_index]
    accelerator.backward(model(ids, labels=ids).loss)
    optimizer.step()
    optimizer.zero_grad()
    finish_step(step)
    if run:
        run.step()
    elif step % EVERY == 0:
        accelerator.save_state(str(step))
print_weights(model)
