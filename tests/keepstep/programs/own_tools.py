"""A script with its own profiler, or its own patch of the DataLoader. It fails if measuring disturbs them."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import keepstep
from keepstep.frameworks.pytorch.monitoring import profiler as torch_profiling
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage
from keepstep.run.reporting.tracing import RESULT, STEPS


class Scheduled(torch.profiler.profile):
    pass


def train(steps):
    for _ in range(steps):
        model(torch.ones(2))
        run.step()


def request_trace():
    NodeFiles(shm).trace(0).mkdir()
    StatusPage.open(shm / "board-0").trace_request = True
    train(2)


def profile():
    with torch.profiler.profile() as own:
        model(torch.ones(2))
    return own.key_averages()


def evaluate():
    with run.phase("eval"):
        model(torch.ones(2))


run, thread = keepstep.start(), ThreadPoolExecutor(1)
tool, shm, model = os.environ["ARGS"], Path(os.environ["KEEPSTEP_SHM"]), torch.nn.Linear(2, 2)
if tool == "patch":
    DataLoader.__iter__ = lambda loader: iter(["patched"])
run.restore(model=model)
if tool == "patch":
    assert list(DataLoader([1])) == ["patched"]
elif tool == "scheduled-subclass":
    with Scheduled(schedule=torch.profiler.schedule(wait=0, warmup=1, active=1)):
        request_trace()
        assert "its own profiler" in (NodeFiles(shm).trace(0) / RESULT).read_text()
elif tool == "thread-trains":
    thread.submit(request_trace).result()
    assert "main thread" in (NodeFiles(shm).trace(0) / RESULT).read_text()
elif tool == "thread-first":
    own = thread.submit(torch.autograd.profiler.profile().__enter__).result()
    request_trace()
    train(STEPS)
    thread.submit(own.__exit__, None, None, None).result()
    assert "its own profiler" in (NodeFiles(shm).trace(0) / RESULT).read_text()
elif tool.startswith("thread-"):
    request_trace()
    torch_profiling.WAIT_S = 0.1 if tool == "thread-joined" else 600
    task = thread.submit(evaluate if tool == "thread-phase" else profile)
    wait([task], 0.5 if tool == "thread-later" else None)
    train(STEPS)
    assert "only one profiler" in str(task.exception()) if tool == "thread-joined" else task.result() != []
    assert (NodeFiles(shm).trace(0) / RESULT).read_text() == f"[{STEPS}, null]"
else:
    request_trace()
    with torch.profiler.profile() as own:
        train(1 if tool == "profiler" else STEPS)
    train(STEPS)
    assert own.key_averages()
    assert (NodeFiles(shm).trace(0) / RESULT).read_text() == "[1, null]"
