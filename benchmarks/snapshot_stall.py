"""Measures the CPU time that one snapshot takes from the training thread, with as many tensors as real models have.

The tensors are small, because a GPU reads their bytes quickly, and a thread copies them. ``simulated_month.py`` uses these figures.
"""

import os
import statistics
import tempfile
import time
from pathlib import Path

import torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import BACKGROUND_VARIABLE, read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.snapshot.writing import mutation_guard
from keepstep.snapshot.writing.fingerprints import fingerprint_tensors

WIDTH = 128
STEPS, WARM_UP = 20, 5


def build_linear() -> nn.Module:
    return nn.Linear(WIDTH, WIDTH, bias=False)


def build_resnet() -> tuple[nn.Module, torch.optim.Optimizer]:
    layers = [nn.Sequential(build_linear(), nn.BatchNorm1d(WIDTH)) for _ in range(53)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers, nn.Linear(WIDTH, WIDTH)))
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def build_llama(layers: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    blocks = [nn.Sequential(nn.RMSNorm(WIDTH), *(build_linear() for _ in range(7)), nn.RMSNorm(WIDTH)) for _ in range(layers)]
    model = nn.Sequential(build_linear(), *blocks, nn.RMSNorm(WIDTH), build_linear())
    for module in (*blocks, model):
        fully_shard(module)
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def measure_idle_s(model: nn.Module, optimizer: torch.optim.Optimizer) -> float:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shm:
        StatusPage.create(NodeFiles(Path(shm)).status_page(0), generation=0, pid=0)
        config = read_environment({"KEEPSTEP_SHM": shm, "KEEPSTEP_SNAPSHOT_EVERY": "1"})
        run = Run(config, TorchAdapter(config.position, launched=False))
        run.restore(model=model, optimizer=optimizer)
        stalls = []
        for _ in range(STEPS):
            loss = model(torch.randn(4, WIDTH)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            started_at = time.thread_time()
            run.step(loss=loss)
            stalls.append(time.thread_time() - started_at)
        run.finish()
    return statistics.median(stalls[WARM_UP:])


def main() -> None:
    os.environ[BACKGROUND_VARIABLE] = "1"
    mutation_guard.digest_on_host = lambda tensor: fingerprint_tensors({0: tensor})[0]  # as for tensors on a GPU
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    for name, build in {"ResNet-50": build_resnet, "8B": lambda: build_llama(32), "70B": lambda: build_llama(80)}.items():
        print(f"{name}: {1000 * measure_idle_s(*build()):.1f} ms per snapshot")


if __name__ == "__main__":
    main()
