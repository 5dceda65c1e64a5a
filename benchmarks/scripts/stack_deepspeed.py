"""A plain loop with a DeepSpeed engine."""

import deepspeed
import torch
from stack import BATCH, EVERY, args, deepspeed_config, finish_step, llama, print_weights

import keepstep

run, model = None if args.own_checkpoints else keepstep.start(), llama()
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=deepspeed_config())
if run:
    run.restore(model=engine)
else:
    engine.load_checkpoint("checkpoints")
while engine.global_steps < args.steps:
    ids = torch.randint(256, (2, BATCH, 16), generator=torch.Generator().manual_seed(engine.global_steps))[engine.global_rank]
    engine.backward(engine(ids, labels=ids).loss)
    engine.step()
    finish_step(engine.global_steps)
    if run:
        run.step()
    elif engine.global_steps % EVERY == 0:
        engine.save_checkpoint("checkpoints")
print_weights(model)
