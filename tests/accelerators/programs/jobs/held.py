"""What the jobs on the simulated device share: data, a model with dropout that waits to be killed, and the result."""

import hashlib
import os
import time
from pathlib import Path

import torch
from torch import nn

STEPS = 12
HOLDS = os.environ.get("HOLDS", "").split()


def samples():
    """With batches of 4 on two ranks, an epoch has 5 steps."""
    return [{"inputs": row} for row in torch.randn(40, 8, generator=torch.Generator().manual_seed(0))]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.5), nn.Linear(16, 8))

    def forward(self, inputs):
        assert inputs.device.type == "sim", inputs.device
        return {"loss": (self.layers(inputs) - inputs).pow(2).mean()}


def hold(step):
    """Wait for a kill, once in each step that HOLDS names. Call it after the update, so that the restart must undo one."""
    mark = Path(f"held-{step}-{os.environ['RANK']}")
    if str(step) in HOLDS and not mark.exists():
        mark.touch()
        time.sleep(3600)


def report(parameters):
    digest = hashlib.sha256(b"".join(values.detach().cpu().numpy().tobytes() for values in parameters))
    print(f"weights={digest.hexdigest()}")
