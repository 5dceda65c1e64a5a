"""A sharded training whose steps need the network, as a bare script or with KeepStep's API.

A step sleeps in place of a GPU, reduces BENCH_TRAFFIC_MB between the ranks, and updates all of BENCH_STATE_MB.
"""

import os
import time

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

WIDTH = 1024
LAYER_MB = 12 * WIDTH**2 / 1e6  # with the moments of AdamW
SLEEP_S = 0.5

run = None
if "KEEPSTEP_SHM" in os.environ:
    import keepstep

    run = keepstep.start()
else:
    dist.init_process_group("gloo")
layers = round(float(os.environ["BENCH_STATE_MB"]) / LAYER_MB)
model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers)))
fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
if run:
    run.restore(model=model, optimizer=optimizer)
gradient = torch.ones_like(model[0].weight)
traffic = torch.zeros(int(float(os.environ["BENCH_TRAFFIC_MB"]) * 1e6) // 4)
with open(f"{os.environ['BENCH_FOLDER']}/rank-{dist.get_rank()}", "a", buffering=1) as log:
    for step in range(1, 10**9):
        time.sleep(SLEEP_S)
        dist.all_reduce(traffic)
        for parameter in model.parameters():
            parameter.grad = gradient
        optimizer.step()
        optimizer.zero_grad()
        if run:
            run.step()
        log.write(f"{time.time():.4f} {step} {os.getpid()}\n")
