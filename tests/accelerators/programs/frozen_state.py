"""Takes snapshots of frozen tensors on the device, checks each, and prints how many of them it downloaded."""

import os
from pathlib import Path

import torch

import keepstep
from keepstep.snapshot.slots import HEADER, list_snapshots, slot_path
from tests.accelerators.counters import count
from tests.keepstep.restored import read_snapshot

run, shm = keepstep.start(), Path(os.environ["KEEPSTEP_SHM"])
values = {str(i): torch.rand(200, 200) for i in range(8)}
state = {name: value.to(run.device) for name, value in values.items()}
run.restore(state=state)
downloads, waits = [], []
for step in range(1, 11):
    if step == 6:
        for matrix in (values["3"], state["3"].data):
            matrix[7].neg_()
    if step == 9:
        with slot_path(shm, 0, 0).open("r+b") as file:
            file.seek(HEADER + 400_000)
            file.write(b"damage")
    before = count("pinned_bytes"), count("syncs")
    run.step(state=state)
    downloads.append((count("pinned_bytes") - before[0]) // values["0"].nbytes)
    waits.append(count("syncs") - before[1])
    assert {one.step: one.valid for one in list_snapshots(shm, [0], verify=True)}[step]
    saved = read_snapshot(shm, 0, [0], step).own["parts"]["state"]
    assert all(torch.equal(saved[name], value) for name, value in values.items()), step
print("downloads=", *downloads)
print("waits=", waits[4] - waits[1])
