"""The job of `keepstep doctor --gpu`: DDP with dropout and deterministic kernels.

Arguments: the bytes of training state, the variable that lists the GPUs, and the fault. The last
rank gets the fault halfway through.
"""

import json
import math
import os
import statistics
import sys
import time

import torch
import xxhash
from torch import nn

import keepstep

STEPS = 12
LAYERS = 8
BATCH = 32
BYTES_PER_WEIGHT = 12  # with AdamW's two averages
WARM_UP_STEPS = 4  # the first snapshots also allocate their memory


def report_values(**values: object) -> None:
    """Print values for the doctor, which reads them from the job's log."""
    print(f"doctor={json.dumps(values)}")


def hash_weights(model: nn.Module) -> str:
    digest = xxhash.xxh3_64()
    for weight in model.parameters():
        digest.update(weight.detach().cpu().numpy().data)
    return digest.hexdigest()


def inject_fault(fault: str, device: torch.device) -> None:
    """Fail on the GPU for "assert". For "kill" and "hang", wait for the doctor to inject it."""
    if fault == "assert":
        # The index lies on the GPU, so only the kernel can check it. The error surfaces later, as
        # it does in real scripts.
        torch.zeros(4, device=device)[torch.tensor([4], device=device)]
    # Meanwhile, the other ranks wait in the next all-reduce.
    while fault in ("kill", "hang"):
        time.sleep(0.1)


def main(state_bytes: int, visibility_variable: str, fault: str) -> None:
    """Train, and report this rank's GPU, its weights, and how long a snapshot stalls a step."""
    torch.use_deterministic_algorithms(True)
    run = keepstep.start()
    report_values(
        gpu=None
        if run.device.type == "cpu"
        else os.environ[visibility_variable].split(",")[run.device.index]
    )
    torch.manual_seed(run.rank)
    # Size the square layers so that the weights and the optimizer's state fill ``state_bytes``.
    width = math.isqrt(state_bytes // BYTES_PER_WEIGHT // LAYERS)
    layers = [
        nn.Sequential(
            nn.Linear(width, width, bias=False, device=run.device), nn.Tanh(), nn.Dropout(0.1)
        )
        for _ in range(LAYERS)
    ]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    run.restore(model=model, optimizer=optimizer)
    stalls_s = []
    while run.steps < STEPS:
        # Only the first start (generation 0) gets the fault, so that the restarted job can finish.
        if run.steps == STEPS // 2 and os.environ["KEEPSTEP_GENERATION"] == "0":
            report_values(halfway=hash_weights(model))
            if run.rank == run.world_size - 1:
                inject_fault(fault, run.device)
        batch = torch.randn(BATCH, width, device=run.device)
        optimizer.zero_grad()
        loss = (model(batch) - batch).square().mean()
        loss.backward()
        optimizer.step()
        torch.accelerator.synchronize()  # so that the step's own work does not count as stall
        # ``run.step`` takes a snapshot of the state, so its duration is the stall.
        began = time.perf_counter()
        run.step(loss=loss)
        stalls_s.append(time.perf_counter() - began)
    report_values(
        weights=hash_weights(model),
        finite=all(weight.isfinite().all() for weight in model.parameters()),
    )
    if len(stalls_s) > WARM_UP_STEPS:
        report_values(
            stall_s=statistics.median(stalls_s[WARM_UP_STEPS:]),
            bytes=BYTES_PER_WEIGHT * LAYERS * width**2,
        )


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
