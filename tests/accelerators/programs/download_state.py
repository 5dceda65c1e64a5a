"""Takes snapshots of device tensors, checks each, and prints what they cost. With the argument "refused", page-locking fails."""

import os
import sys
from pathlib import Path

import torch

import keepstep
from keepstep.snapshot.slots import list_snapshots
from tests.accelerators.counters import count, is_locked, switch
from tests.keepstep.restored import read_snapshot

run, shm = keepstep.start(), Path(os.environ["KEEPSTEP_SHM"])
if "refused" in sys.argv:
    switch("lock_error", 2)
side = torch.Stream()


def mappings():
    return [int(line.partition("-")[0], 16) for line in Path("/proc/self/maps").read_text().splitlines() if f"{shm}/snap-" in line]


def step(size):
    """Write the state on a side stream that nothing waits for."""
    values = {str(i): torch.rand(size if i % 2 else 3).to(torch.bfloat16 if i % 3 else torch.float32) for i in range(20)}
    with side:
        state = {name: value.to(run.device, non_blocking=True) for name, value in values.items()}
    host = {"host": torch.rand(size), "empty": torch.ones(0, device=run.device)}
    before = count("syncs")
    run.step(state=state | host)
    print("waits=", count("syncs") - before)
    assert all(one.valid for one in list_snapshots(shm, [0], verify=True))
    saved = read_snapshot(shm, 0, [0], run.steps).own["parts"]["state"]
    assert all(torch.equal(saved[name], value) for name, value in (values | {"host": host["host"]}).items())


run.restore(state={"0": torch.ones(1)})
for size in (10, 10, 10, 40_000, 40_000, 40_000):  # the slots grow
    step(size)
slots = mappings()
print("locked=", *map(is_locked, slots))
if simulated := sys.modules.get("simulated_device"):
    assert sorted(simulated.pinned) == slots
if not (child := os.fork()):
    os._exit(bool(mappings() or (simulated and sorted(simulated.pinned) != slots)))  # a fork inherits no slot, and unlocks none
assert os.waitpid(child, 0)[1] == 0
step(40_000)
torch.ones(2, device=run.device).add_(1)  # a kernel launch raises the thread's last error
print("pageable=", count("pageable_bytes") > 0)
keepstep.start()
print("left=", len(mappings()), sum(map(is_locked, slots)))
