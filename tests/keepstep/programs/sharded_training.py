"""What the programs for sharding libraries share: a model, its data, and a ``run.step`` that reports and fails.

ARGS has options. ``kill:N`` kills the ranks right after step N, and ``term:N`` sends them SIGTERM.
"""

import hashlib
import os
import signal
import time

import torch
from torch import nn

import keepstep.run.api

options = os.environ["ARGS"].split()
OUT, RANK, RANKS = os.environ["OUT"], int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
STEPS = int(os.environ.get("STEPS", "12"))


class Block(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(7, 19), nn.Tanh(), nn.Dropout(0.2), nn.Linear(19, 7))


class Net(nn.Module):
    """Has uneven shards, tied and frozen weights, a scalar and a buffer."""

    def __init__(self):
        super().__init__()
        self.first, self.blocks, self.last = nn.Linear(7, 7), nn.Sequential(Block(), Block()), nn.Linear(7, 7)
        self.last.weight, self.gain = self.first.weight, nn.Parameter(torch.ones(1))
        self.blocks[0].requires_grad_(False)
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x, labels):
        self.calls += self.training
        out = self.last(self.blocks(self.first(x.to(self.gain.dtype)))) * self.gain
        return {"loss": (out.float() + self.calls.float() / 100 - labels).square().mean()}


def seed():
    """A restart builds other weights, so even the frozen ones must come from the snapshot."""
    torch.manual_seed(os.environ.get("KEEPSTEP_RESTORE", "null") != "null")


def batch(device="cpu"):
    x = (torch.randn(4, 7) + RANK).to(device)
    return {"x": x, "labels": x.sin()}


def samples(batches=7):
    return [{"x": x, "labels": x.sin()} for x in torch.randn(4 * batches * RANKS, 7, generator=torch.Generator().manual_seed(2))]


def deepspeed_config():
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # use gloo, which needs no compiler
    deepspeed.get_accelerator().is_fp16_supported = lambda: True  # other CPUs are only slow at it
    stage = next(int(option[4:]) for option in options if option.startswith("zero"))
    zero = {"stage": stage, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
    zero |= {"sub_group_size": 50, "stage3_param_persistence_threshold": 10} if stage == 3 else {}
    zero |= {"offload_optimizer": {"device": "cpu", "pin_memory": False}} if "offload" in options else {}
    zero |= {"zero_hpz_partition_size": 2} if "secondary" in options else {}
    return {"zero_optimization": zero | {"round_robin_gradients": "reordered" in options}, "train_micro_batch_size_per_gpu": 4}


def report(model, *facts):
    """Gather the weights in the library's own way. Print their checksum, and save them for the test of an export."""
    if any(hasattr(param, "ds_tensor") for param in model.parameters()):
        import deepspeed

        with deepspeed.zero.GatheredParameters(list(model.parameters())):
            state = {name: value.clone() for name, value in model.state_dict().items()}
    else:
        state = {name: getattr(value, "full_tensor", value.clone)().cpu() for name, value in model.state_dict().items()}
    if RANK == 0:
        torch.save(state, f"{OUT}/whole.pt")
    digest = hashlib.sha256(b"".join(value.float().numpy().tobytes() for value in state.values())).hexdigest()
    print("\nresult=", digest, *facts, flush=True)


def step_and_fail(run, step=keepstep.run.api.Run.step, **values):
    time.sleep(0.25 * any(option.startswith("term:") for option in options))
    step(run, **values)
    print(f"\nstep={run.job_steps} {float(values['loss'].detach())}", flush=True)
    if "background" in options and run._snapshots.writer and not run.training.window.steps:
        assert run._snapshots.background.async_copy, run._snapshots.background.problem
    if f"kill:{run.job_steps}" in options:
        run._snapshots.wait_for_copy()
        torch.distributed.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    if f"term:{run.job_steps}" in options:
        os.kill(os.getpid(), signal.SIGTERM)


keepstep.run.api.Run.step = step_and_fail
if "skips" in options:  # as a rank does whose last copy is slow
    os.environ["KEEPSTEP_SNAPSHOT_EVERY"] = str(1 + 3 * RANK)
if "background" in options:
    os.environ["KEEPSTEP_BACKGROUND_MB"] = "0"
