"""The data and the model of the PyTorch scripts. Dropout makes the result depend on each rank's random state."""

import torch
from torch import nn

STEPS = 12


def make_samples():
    """Return 40 samples. With 8 in each step, an epoch has 5 steps."""
    return [{"inputs": row} for row in torch.randn(40, 8, generator=torch.Generator().manual_seed(0))]


def collate_with_noise(samples):
    """Stands for augmentation, which draws random numbers in a loader's workers."""
    inputs = torch.stack([sample["inputs"] for sample in samples])
    return {"inputs": inputs + torch.randn_like(inputs)}


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.5), nn.Linear(16, 8))

    def forward(self, inputs):
        return {"loss": (self.layers(inputs) - inputs).square().mean()}
