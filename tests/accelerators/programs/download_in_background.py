"""Trains with a snapshot of each step in the background. Prints the steps that were kept, and the host's waits in the next ones.

Arguments: "side" updates on another stream, "unguarded" removes the update's wait,
"overtakes" writes on another stream before the fourth copy,
"diverges" reports NaN, "fails" raises an error, "frozen" has large frozen weights, and "offloads" keeps a buffer on the host.
"""

import contextlib
import os
import sys
import threading
from pathlib import Path

import torch
from torch import nn

import keepstep
from keepstep.protocol.status_page import StatusPage
from keepstep.snapshot.slots import list_snapshots
from keepstep.snapshot.writing.device_to_host import SideStreamCopy
from keepstep.snapshot.writing.mutation_guard import MutationGuard
from keepstep.snapshot.writing.slot_file import SnapshotDraft
from tests.accelerators.counters import count
from tests.keepstep.restored import read_snapshot

run, shm = keepstep.start(), Path(os.environ["KEEPSTEP_SHM"])
if simulated := sys.modules.get("simulated_device"):
    simulated.is_slow = True  # no copy arrives before the update is queued
else:
    MutationGuard.find_change = lambda _: None  # without kernels, a fingerprint holds random bytes
if "unguarded" in sys.argv:
    SideStreamCopy.hold_current_stream = lambda _: None
size = 200 if "frozen" in sys.argv else 2
weights = nn.ParameterDict({"trained": torch.rand(200, 200), "frozen": nn.Parameter(torch.rand(size, size), requires_grad=False)})
weights.register_buffer("seen", torch.zeros(3))
weights.to(run.device)
if "offloads" in sys.argv:
    weights.seen = torch.zeros(3).pin_memory()
optimizer = torch.optim.AdamW([weights["trained"]])
side = torch.Stream() if "side" in sys.argv else None
run.restore(model=weights, optimizer=optimizer)


def train():
    """Return the loss, and a copy of the state. It needs only copies to be exact, because the stand-in runs no kernels."""
    if side:
        torch.accelerator.current_stream().wait_stream(side)
    values = {"trained": torch.rand(200, 200), "seen": torch.rand(3)}
    weights.seen.copy_(values["seen"].to(run.device, non_blocking=True) if weights.seen.is_cpu else values["seen"], non_blocking=True)
    weights["trained"].grad = torch.ones_like(weights["trained"])
    loss = torch.tensor(float("nan") if "diverges" in sys.argv else run.steps + 1.0).to(run.device, non_blocking=True)
    if side:
        side.wait_stream(torch.accelerator.current_stream())
    with side or contextlib.nullcontext():
        optimizer.step()
        weights["trained"].detach().copy_(values["trained"], non_blocking=True)
    return loss, values | {"frozen": frozen}


def check(step, values):
    run._snapshots.wait_for_copy()
    if any(one.step == step and one.valid for one in list_snapshots(shm, [0], verify=True)):
        saved = read_snapshot(shm, 0, [0], step)
        found = saved.shared["model"] | saved.own["parts"]["model"]
        assert all(torch.equal(found[name], value) for name, value in values.items()), step
        published = StatusPage.open(shm / "board-0").read()
        assert saved.own.get("nonfinite_since", 0) == published.nonfinite_since
        assert "diverges" in sys.argv or published.metrics == {"loss": step}
        kept.append(step)


def overtake():
    """Change one value on another stream, through an alias that no hook sees."""
    with torch.Stream():
        alias[3, 5] += 1
    torch.accelerator.synchronize()
    overtaken.set()


if "overtakes" in sys.argv:
    alias, overtaken, open_slot = weights["trained"].data, threading.Event(), SnapshotDraft.open
    SnapshotDraft.open = lambda draft: (draft.header.step != 4 or overtaken.wait()) and open_slot(draft)
frozen, kept, waited = weights["frozen"].detach().cpu(), [], []
loss, values = train()
for step in range(1, 8):
    run.step(loss=loss)
    if step == 4 and "overtakes" in sys.argv:
        overtake()
    before = count("syncs")
    if step == 4 and "fails" in sys.argv:
        raise RuntimeError("while the device is stuck")
    expected, (loss, values) = values, train()
    waited.append(count("syncs") - before)
    check(step, expected)
print("kept=", *kept)
print("waits=", *waited)
