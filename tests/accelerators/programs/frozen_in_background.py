"""Trains beside a frozen weight while snapshots are copied in the background, and damages that weight in a slot."""

import os
from pathlib import Path

import torch

import keepstep
from keepstep.snapshot.slots import HEADER, list_snapshots, open_slot, slot_path
from tests.accelerators.counters import count

run, shm = keepstep.start(), Path(os.environ["KEEPSTEP_SHM"])
base = torch.rand(400, 400)
model = torch.nn.ParameterDict({"base": torch.nn.Parameter(base, requires_grad=False), "bias": torch.rand(400)}).to(run.device)
optimizer = torch.optim.SGD([model["bias"]])
run.restore(model=model, optimizer=optimizer)
background, downloads = run._snapshots.background, []
for step in range(1, 11):
    (model["base"] @ model["bias"]).sum().backward()
    optimizer.step()
    if step == 6:
        with slot_path(shm, 0, 1).open("r+b") as file:
            file.seek(HEADER + 400_000)
            file.write(b"damage")
    before = count("pinned_bytes")
    run.step()
    if background.async_copy:
        background.async_copy.join()
    downloads.append((count("pinned_bytes") - before) // base.nbytes)
    if step != 6:
        assert {one.step: one.valid for one in list_snapshots(shm, [0], verify=True)}[step]
        with open_slot(shm, 0, step) as slot:
            assert slot.shared.arrays["shared/model/base"] == base.numpy().tobytes(), step
print("downloads=", *downloads)
print("in_background=", background.async_copy is not None)
