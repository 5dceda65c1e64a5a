"""The large training that all systems run: BENCH_STATE_MB of parameters and AdamW moments, with ``fully_shard``.

A step alternates between Python that calls small operations, as when a model launches kernels, and all-reduces over TCP. So it needs
the GIL, a core and the network, and it never sleeps. Then an update changes every element of the state. That update depends only on the
step, so every run has the same weights after the same step.
"""

import os
import time

import torch
import torch.distributed as dist
import xxhash
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

FOLDER = os.environ["BENCH_FOLDER"]
WIDTH = 1024
LAYER_BYTES = 3 * 4 * WIDTH * WIDTH  # parameters and two moments, 32 bits each
BUCKETS = 8  # all-reduces per step, of 4 MiB each
PYTHON_S = 0.1  # CPU time before each of them


def launch_kernels() -> None:
    """Work for a fixed CPU time. A wait for the GIL or a core makes that take longer, but a drift of the machine's speed does not."""
    values = torch.zeros(16)
    until = time.thread_time() + PYTHON_S
    while time.thread_time() < until:
        for _ in range(20):
            values = torch.nn.functional.relu(values + 1)


class LargeTraining:
    def __init__(self) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        count = round(float(os.environ["BENCH_STATE_MB"]) * 1e6 / LAYER_BYTES)
        self.model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(count)))
        fully_shard(self.model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=True)
        self._bucket = torch.empty(WIDTH * WIDTH)
        self._log = os.open(f"{FOLDER}/rank-{dist.get_rank()}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    @torch.no_grad()
    def backward(self, step: int) -> None:
        for _ in range(BUCKETS):
            launch_kernels()
            dist.all_reduce(self._bucket.fill_(step % 7 - 2.5))
        for parameter in self.model.parameters():
            if parameter.grad is None:
                parameter.grad = torch.empty_like(parameter)
            torch.mul(parameter._local_tensor, self._bucket[0], out=parameter.grad._local_tensor)

    def finished(self, step: int, saved_step: int = 0) -> None:
        """Log the step, the newest one that is completely saved, and a checksum of the last layer, which depends on its moments too."""
        checksum = xxhash.xxh3_64_intdigest(self.model[-1].weight._local_tensor.detach().clone().numpy())
        os.write(self._log, f"{time.time():.4f} {step} {os.getpid()} {saved_step} {checksum}\n".encode())


if __name__ == "__main__":  # the bare run
    dist.init_process_group("gloo")
    training = LargeTraining()
    for step in range(1, 10**9):
        training.backward(step)
        training.optimizer.step()
        training.finished(step)
