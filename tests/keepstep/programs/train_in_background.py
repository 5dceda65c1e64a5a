"""Trains while each copy is held back, and checks every complete snapshot against the state of its step.

Arguments: how it trains, a change that it makes right after ``run.step``, and the step after which it does that (0: each one).
"""

import contextlib
import ctypes
import os
import signal
import sys
import threading
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer

import keepstep
from keepstep.snapshot.slots import iter_headers, open_slot
from keepstep.snapshot.writing.slot_file import SnapshotDraft
from keepstep.state.arrays import local_shard

STEPS, HOLD_S = 6, 0.05
how, change, change_at = sys.argv[1], sys.argv[2], int(sys.argv[3])
run, shm = keepstep.start(), Path(os.environ["KEEPSTEP_SHM"])
go, fill, copied = threading.Event(), SnapshotDraft.fill, {}


def held_fill(draft, arrays):
    """Copy once the script lets it, or seems to wait for it."""
    reached.set()
    in_thread = threading.current_thread() is not threading.main_thread()
    if in_thread and run.device.type == "cpu":
        go.wait(60 if draft.header.step == change_at and change in UNANNOUNCED else HOLD_S)
    fill(draft, arrays)
    copied[draft.header.step] = "thread" if in_thread else "blocking"
    filled.set()


class Descent(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            param.sub_(param.grad, alpha=0.01)


SnapshotDraft.fill, reached, filled = held_fill, threading.Event(), threading.Event()
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(200, 200), nn.BatchNorm1d(200), nn.Dropout(), nn.Linear(200, 3)).to(run.device)
model = fully_shard(layers) if how == "fully_shard" else nn.parallel.DistributedDataParallel(layers) if how in ("ddp", "zero") else layers
if how == "one_graph":
    optimizer = Descent(model.parameters(), {})
elif how == "zero":
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)
else:
    optimizer = torch.optim.AdamW(model.parameters(), fused=how == "scaler" or None)
scaler = torch.amp.GradScaler("cpu", enabled=how == "scaler")
run.restore(model=model, optimizer=optimizer, scaler=scaler)
weight = layers[0].weight
if change == "old_numpy":
    alias = weight.detach().numpy()
elif change == "from_numpy":
    weight.data = torch.from_numpy(alias := weight.detach().numpy().copy())
elif change in ("old_data", "free") or run.device.type != "cpu":
    alias = local_shard(weight).data
else:  # only the address, as a kernel has it
    memory = (ctypes.c_char * local_shard(weight).nbytes).from_address(local_shard(weight).data_ptr())
    alias = torch.frombuffer(memory, dtype=weight.dtype).view(-1, 200)
update = (lambda: Descent.step(optimizer)) if how == "by_hand" else optimizer.step  # that class has no hooks before its first instance
if how in ("compiled", "one_graph"):
    model, update = torch.compile(model, backend="eager"), torch.compile(update, backend="eager", fullgraph=how == "one_graph")


def backward():
    optimizer.zero_grad()
    loss = model(torch.randn(4, 200).to(run.device)).square().mean()
    scaler.scale(loss).backward()
    return loss


def train():
    if how == "closure":
        return update(closure=backward)
    loss = backward()
    if how == "scaler":
        scaler.step(optimizer)
        scaler.update()
    else:
        update()
    return loss


def there_and_back():
    before = alias.clone()
    alias.add_(1)
    go.set()
    filled.wait()
    alias.copy_(before)


def free():
    storage, before = alias.untyped_storage(), alias.clone()
    size = storage.nbytes()
    storage.resize_(0)
    go.set()
    filled.wait()
    storage.resize_(size)
    alias.copy_(before)


def fork():
    if not (child := os.fork()):
        os._exit(weight.data is None)
    assert os.waitpid(child, 0)[1] == 0


def evaluate():
    with run.phase("eval"):
        alias.add_(1)


def replay():
    with contextlib.suppress(AttributeError):  # there is no graph without CUDA
        torch.cuda.CUDAGraph.replay(None)
    alias.add_(1)


def one_element():
    alias[3, 5] += 1


def late():
    filled.wait()
    one_element()


UNANNOUNCED = {
    "in_place": lambda: nn.init.constant_(weight if how == "fully_shard" else weight[3, 5], 1),
    "moment": lambda: optimizer.state[weight]["exp_avg"].zero_(),
    "kernel": lambda: alias.mul_(0.5),
    "one_element": one_element,
    "old_data": one_element,
    "old_numpy": one_element,
    "from_numpy": one_element,
    "swapped_rows": lambda: alias.copy_(alias.flip(0)),
    "there_and_back": there_and_back,
}
CHANGES = UNANNOUNCED | {
    "nothing": lambda: None,
    "data": lambda: weight.data[3, 5].add_(1),
    "moment_data": lambda: local_shard(optimizer.state[weight]["exp_avg"]).data[3, 5].add_(1),
    "to_local": lambda: layers.state_dict()["0.weight"].to_local()[3, 5].add_(1),
    "numpy": lambda: weight.detach().numpy()[3, 5:6].fill(1),
    "dlpack": lambda: torch.from_numpy(np.from_dlpack(weight.detach()))[3, 5].add_(1),
    "replaced": lambda: setattr(weight, "data", weight.detach() + 1),
    "loaded": lambda: layers.load_state_dict({name: value + 1 for name, value in layers.state_dict().items()}),
    "evaluate": evaluate,
    "free": free,
    "replay": replay,
    "fork": fork,
    "late": late,
    "fail": lambda: 1 / 0,
    "exit": sys.exit,
    "term": lambda: os.kill(os.getpid(), signal.SIGTERM),
}


def contents(tensors):
    return {bytes(local_shard(tensor).detach().to("cpu", copy=True).reshape(-1).view(torch.uint8).numpy()) for tensor in tensors}


def check():
    for _, _, _, header in iter_headers(shm, [run.rank]):
        if header.complete and header.step in states:
            with open_slot(shm, run.rank, header.step) as slot:
                saved = {
                    path: bytes(data) for path, data in (slot.shared.arrays | slot.own.arrays).items() if "/random/" not in path and data
                }
            assert not [path for path, data in saved.items() if data not in states[header.step]], header.step
            assert header.large
            kept.add(header.step)


states, kept = {}, set()
while run.steps < STEPS and not (change == "term" and run.steps > change_at and run.should_stop):
    loss = train()
    moments = [value for entry in getattr(optimizer, "optim", optimizer).state.values() for value in entry.values()]
    states[run.steps + 1] = contents([*layers.state_dict().values(), *moments])
    run._snapshots.wait_for_copy()
    check()
    go.clear()
    reached.clear()
    filled.clear()
    run.step(loss=loss)
    if change_at in (0, run.steps):
        reached.wait()
        CHANGES[change]()
        if change in UNANNOUNCED:
            go.set()
keepstep.start()
check()
assert vars(torch.Tensor).get("data", torch.Tensor.data) is torch.Tensor.data
print("kept=", *sorted(kept))
print("threads=", *(step for step, where in copied.items() if where == "thread"))
print("weights=", hash(tuple(local_shard(weight).flatten().tolist())))
