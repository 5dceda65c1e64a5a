"""Trains without KeepStep, and saves a checkpoint at step 10. A later start loads it, apart from what it is told to forget."""

import argparse
import os
from pathlib import Path

import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

CHECKPOINT_STEP = 10
parser = argparse.ArgumentParser()
parser.add_argument("--optimizer", default="AdamW")
parser.add_argument("--forget", default="nothing")
parser.add_argument("--wrap", choices=["ddp", "fsdp"])
parser.add_argument("--habit", choices=["clips", "frozen_base", "unseeded", "bfloat16"])
parser.add_argument("--steps", type=int, default=14)
options = parser.parse_args()
rank = int(os.environ["RANK"])
torch.manual_seed(torch.seed() if options.habit == "unseeded" else 0)
dtype = torch.bfloat16 if options.habit == "bfloat16" else torch.float32
model = nn.Sequential(*(layer for _ in range(5) for layer in (nn.Linear(16, 16), nn.Tanh(), nn.Dropout(0.1)))).to(dtype)
model.requires_grad_(options.habit != "frozen_base")[3].requires_grad_()
if options.wrap:
    torch.distributed.init_process_group("gloo")
    model = fully_shard(model) if options.wrap == "fsdp" else nn.parallel.DistributedDataParallel(model)
settings = {"momentum": 0.9} if options.optimizer == "SGD" else {}
optimizer = getattr(torch.optim, options.optimizer)(model.parameters(), lr=0.01, **settings)
order = torch.Generator().manual_seed(rank)
checkpoint = Path(os.environ["KEEPSTEP_SHM"], f"checkpoint-{rank if options.wrap == 'fsdp' else 0}")
done = 0
if checkpoint.exists() and options.forget != "everything":
    saved = torch.load(checkpoint, weights_only=False)
    fresh = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer) if options.wrap else (), strict=False))
    parts = {name: state for name, state in saved.items() if name != options.forget}
    if options.wrap:
        parts = fresh | parts
        set_state_dict(model, optimizer, model_state_dict=parts["model"], optim_state_dict=parts["optimizer"])
    else:
        model.load_state_dict(parts.get("model", model.state_dict()))
        optimizer.load_state_dict(parts.get("optimizer", optimizer.state_dict()))
    torch.set_rng_state(parts.get("dropout", torch.get_rng_state()))
    done = CHECKPOINT_STEP
for _ in range(0 if options.forget == "data" else done):
    torch.randn(8, 16, generator=order)
for step in range(done + 1, options.steps + 1):
    optimizer.param_groups[0]["lr"] = 0.01 * 0.99 ** (step - done * (options.forget == "schedule"))
    batch = torch.randn(8, 16, generator=order).to(dtype)
    (model(batch) - batch.sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if options.habit == "clips":
        model[0].weight.data.clamp_(-0.1, 0.1)
    if step == CHECKPOINT_STEP and (rank == 0 or options.wrap == "fsdp"):
        weights, moments = get_state_dict(model, optimizer) if options.wrap else (model.state_dict(), optimizer.state_dict())
        torch.save({"model": weights, "optimizer": moments, "dropout": torch.get_rng_state()}, checkpoint)
