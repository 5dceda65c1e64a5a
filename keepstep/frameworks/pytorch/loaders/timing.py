"""Measures the wait for torch's data loaders. It imports little, for unchanged scripts."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from functools import partial

import torch

from keepstep.common.stopwatch import DATA_WAIT, StepStopwatch
from keepstep.patches.pytorch import DATA_TIMING


def time_loaders(stopwatch: StepStopwatch, hooks: ExitStack) -> None:
    """Count the time in each DataLoader's ``__iter__`` and ``__next__``, until ``hooks`` closes."""
    module = torch.utils.data.dataloader
    timed = partial(stopwatch.timed, DATA_WAIT)
    DATA_TIMING.check(dataloader=module)
    hooks.push(DATA_TIMING.decorate(module._BaseDataLoaderIter, __next__=timed))
    stateful = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
    for loader_class in filter(None, (module.DataLoader, stateful)):
        # ``__iter__`` starts the workers, by default in each epoch.
        hooks.push(DATA_TIMING.decorate(loader_class, __iter__=timed))
