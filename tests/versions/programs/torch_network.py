import torch
from torch import nn


def build_network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 2))


def compute_loss(network, inputs, targets):
    return (network(torch.as_tensor(inputs)) - torch.as_tensor(targets)).square().mean()
