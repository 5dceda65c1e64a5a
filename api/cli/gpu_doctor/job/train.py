"""The job of `keepstep doctor --gpu`: ``fully_shard`` with dropout and deterministic kernels.

Arguments: the bytes of training state, the variable that lists the GPUs, and the fault, which the
last rank gets. "undisturbed" and "bare" have none, and "bare" only takes its process group from us.
"""

import json
import math
import os
import sys
import time
from typing import Any

import torch
import xxhash
from torch import nn
from torch.distributed.fsdp import fully_shard

import keepstep

# All jobs report their weights after these steps. The fault follows the first.
HALFWAY_STEP, COMPARED_STEP = 6, 12
# A run with a fault ends there. The undisturbed job ends just before its second checkpoint.
STEPS = {"undisturbed": 83, "bare": 30}
LAYERS = 16
MAX_BATCH = 4096  # then a step takes about as long as one of a language model with this state
BYTES_PER_WEIGHT = 12  # with AdamW's two averages


def report_values(**values: object) -> None:
    """Print values for the doctor, which reads them from the job's log."""
    report = {"rank": int(os.environ["RANK"]), **values}
    print(f"doctor={json.dumps(report)}\n", end="", flush=True)  # bare ranks share one pipe


@torch.no_grad()
def hash_weights(model: Any) -> str:
    """Add up each layer's bits on the GPU, because a download of a large model would take long."""
    sums = [weight.full_tensor().view(torch.int32).sum().item() for weight in model.parameters()]
    return xxhash.xxh3_64_hexdigest(json.dumps(sums).encode())


def inject_fault(fault: str, device: torch.device) -> None:
    """Fail on the GPU for "assert". For "kill" and "hang", wait for the doctor to inject it."""
    if fault == "assert":
        # The index lies on the GPU, so only the kernel can check it. The error surfaces later, as
        # it does in real scripts.
        torch.zeros(4, device=device)[torch.tensor([4], device=device)]
    # Meanwhile, the other ranks wait in the next collective.
    while fault in ("kill", "hang"):
        time.sleep(0.1)


def build_model(width: int, device: torch.device) -> Any:
    """Shard each layer at once, so that the model need not fit on one GPU."""
    layers = (nn.Linear(width, width, bias=False, device=device) for _ in range(LAYERS))
    blocks: list[Any] = [
        fully_shard(nn.Sequential(layer, nn.Tanh(), nn.Dropout(0.1))) for layer in layers
    ]
    return fully_shard(nn.Sequential(*blocks))


def main(state_bytes: int, visibility_variable: str, fault: str) -> None:
    """Train, and report this rank's GPU, its weights, and when each step began."""
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"  # for deterministic matrix products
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
    model = build_model(width, run.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    if fault != "bare":
        run.restore(model=model, optimizer=optimizer)
    began_at = []
    for step in range(run.steps + 1, STEPS.get(fault, COMPARED_STEP) + 1):
        batch = torch.randn(min(width, MAX_BATCH), width, device=run.device)
        # Transformers reads a value before the forward pass, and TRL after it. Such a read may have
        # to wait for a snapshot's download. This one also waits for the previous step's kernels.
        batch[0, 0].item()
        began_at.append(round(time.time(), 4))
        loss = (model(batch) - batch).square().mean()
        is_finite = math.isfinite(loss.item())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if fault != "bare":
            run.step(loss=loss)
        # Only the first start (generation 0) gets the fault, so that the restarted job can finish.
        if step == HALFWAY_STEP and os.environ.get("KEEPSTEP_GENERATION") == "0":
            report_values(halfway=hash_weights(model))
            if run.rank == run.world_size - 1:
                inject_fault(fault, run.device)
        if step == COMPARED_STEP:
            report_values(weights=hash_weights(model), finite=is_finite)
    report_values(began_at=began_at)


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
