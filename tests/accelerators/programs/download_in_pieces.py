"""Takes snapshots of 1 MB in the background, with pieces of 64 KB. Prints the most bytes that waited for the copy engine at once.

With the argument "hurried", the next update follows at once, on a device that finishes nothing until the host waits for it.
"""

import os
import sys
import time
from pathlib import Path

import simulated_device
import torch

import keepstep
from keepstep.snapshot.writing import device_to_host
from tests.keepstep.restored import read_snapshot


class CopyEngine(list):
    most_bytes = 0

    def append(self, copy):
        super().append(copy)
        self.most_bytes = max(self.most_bytes, sum(queued.target.nbytes for queued in self))


device_to_host.PIECE_BYTES = 1 << 16
simulated_device.in_flight = engine = CopyEngine()
simulated_device.is_slow = "hurried" in sys.argv
run = keepstep.start()
model = torch.nn.Linear(512, 512, bias=False).to(run.device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.restore(model=model, optimizer=optimizer)
for _ in range(3):
    model.weight.grad = torch.ones_like(model.weight)
    optimizer.step()
    run.step()
    while not simulated_device.is_slow and not run._snapshots.background.async_copy.has_ended:
        time.sleep(0.01)
run._snapshots.wait_for_copy()
saved = read_snapshot(Path(os.environ["KEEPSTEP_SHM"]), 0, [0], 3)
assert torch.equal((saved.shared.get("model") or saved.own["parts"]["model"])["weight"], model.weight.cpu())
print("pieces=", engine.most_bytes // device_to_host.PIECE_BYTES)
