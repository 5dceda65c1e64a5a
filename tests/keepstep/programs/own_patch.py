"""A script with its own patch of the DataLoader. It fails if measuring disturbs that."""

import torch
from torch.utils.data import DataLoader

import keepstep

run = keepstep.start()
DataLoader.__iter__ = lambda loader: iter(["patched"])
run.restore(model=torch.nn.Linear(2, 2))
assert list(DataLoader([1])) == ["patched"]
