"""Trains without KeepStep, and resumes from its own checkpoints. FAULT chooses what goes wrong."""

import os
import sys
import time
from pathlib import Path

import torch

STEPS = 100
fault = os.environ["FAULT"]
is_launched = "RANK" in os.environ
if is_launched:
    torch.distributed.init_process_group("gloo")
if fault == "only_serves":
    sys.exit(torch.distributed.barrier())
if fault == "new_folder":
    os.mkdir("run")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
saved = [int(path.stem[6:]) for path in Path().glob("state_*.pt")]
done = max(saved, default=0) if is_launched else int(sys.argv[2]) if sys.argv[1:] else 0
if done:
    weights, moments = torch.load(f"state_{done:04}.pt")
    model.load_state_dict(weights)
    if fault != "only_weights":
        optimizer.load_state_dict(moments)
first = done if fault == "new_schedule" else 0
for step in range(done, STEPS):
    optimizer.param_groups[0]["lr"] = 0.01 * (1 - (step - first) / STEPS)
    if fault == "warm_up_one_step_off":
        optimizer.param_groups[0]["lr"] = 1e-4 * (step + 1 + bool(done))
    model.weight.requires_grad_(fault != "frozen_at_first" or step >= 10)
    model(torch.ones(4)).square().backward()
    if fault != "unseen_steps":
        optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.05)
    if step % 20 == 19 and os.environ.get("RANK", "0") == "0":
        torch.save((model.state_dict(), optimizer.state_dict()), "draft")
        os.rename("draft", f"state_{step + 1:04}.pt")
    if fault == "killed" and os.environ["RANK"] == "1" and step == 50 and not done:
        os.kill(os.getpid(), 9)
