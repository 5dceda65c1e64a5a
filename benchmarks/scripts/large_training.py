"""The large training that all systems run: BENCH_STATE_MB of parameters and AdamW moments, with ``fully_shard`` or DDP.

A sleep stands for the GPU's forward and backward pass, and one small collective for the gradient exchange. The update is real, and changes
every element of the state. It depends only on the step, so every run has the same weights after the same step.
"""

import json
import os
import time
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

WIDTH = 1024
LAYER_BYTES = 3 * 4 * WIDTH * WIDTH  # parameters and two moments, 32 bits each
FOLDER = os.environ["BENCH_FOLDER"]


def local(tensor: Any) -> torch.Tensor:
    found: torch.Tensor = getattr(tensor, "_local_tensor", tensor)
    return found


class LargeTraining:
    def __init__(self) -> None:
        began_at = time.time()
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self._rank, self._sleep_s = dist.get_rank(), float(os.environ["BENCH_SLEEP_S"])
        count = round(float(os.environ["BENCH_STATE_MB"]) * 1e6 / LAYER_BYTES)
        self.model: torch.nn.Module = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(count)))
        if os.environ["BENCH_WRAPPER"] == "DDP":
            self.model = DistributedDataParallel(self.model)
        else:
            fully_shard(self.model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self.size = 3 * sum(local(p).nbytes for p in self.model.parameters())
        self._log = os.open(f"{FOLDER}/rank-{self._rank}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.note(began_at=began_at)

    def backward(self, step: int) -> None:
        time.sleep(self._sleep_s)
        scale = torch.tensor(float(step % 7 - 2.5))
        dist.all_reduce(scale)
        with torch.no_grad():
            for parameter in self.model.parameters():
                if parameter.grad is None:
                    parameter.grad = torch.empty_like(parameter)
                torch.mul(local(parameter), scale, out=local(parameter.grad))

    def digest(self) -> str:
        """Return a checksum of the last layer, which depends on its moments in all earlier steps."""
        return xxhash.xxh3_64_hexdigest(local(list(self.model.parameters())[-1]).detach().clone().numpy())

    def finished(self, step: int, **facts: Any) -> None:
        os.write(self._log, f"{time.time():.4f} {step} {os.getpid()}\n".encode())
        self.note(step=step, **facts)

    def note(self, **facts: Any) -> None:
        with open(f"{FOLDER}/facts", "a") as file:
            file.write(json.dumps({"rank": self._rank, **facts}) + "\n")
