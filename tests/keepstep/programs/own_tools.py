"""A script with its own profiler, or its own patch of the DataLoader. It fails if measuring disturbs them."""

import os
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import keepstep
from keepstep.rank.status_page import StatusPage
from keepstep.rank.tracing import RESULT, STEPS, trace_link


class Scheduled(torch.profiler.profile):
    pass


def train(steps):
    for _ in range(steps):
        model(torch.ones(2))
        run.step()


def request_trace():
    trace_link(shm, 0).mkdir()
    StatusPage.open(shm / "board-0").trace_request = True
    train(2)


run = keepstep.start()
tool, shm, model = os.environ["ARGS"], Path(os.environ["KEEPSTEP_SHM"]), torch.nn.Linear(2, 2)
if tool == "patch":
    DataLoader.__iter__ = lambda loader: iter(["patched"])
run.restore(model=model)
if tool == "patch":
    assert list(DataLoader([1])) == ["patched"]
elif tool == "scheduled-subclass":
    with Scheduled(schedule=torch.profiler.schedule(wait=0, warmup=1, active=1)):
        request_trace()
        assert "its own profiler" in (trace_link(shm, 0) / RESULT).read_text()
else:
    request_trace()
    with torch.profiler.profile() as own:
        train(1 if tool == "profiler" else STEPS)
    train(STEPS)
    assert own.key_averages()
    assert (trace_link(shm, 0) / RESULT).read_text() == "[1, null]"
