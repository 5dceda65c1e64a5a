"""Trains a GPT in a loop of its own. Without a CUDA or ROCm GPU, the model is tiny."""

import argparse
import os
from contextlib import nullcontext
from typing import Any

import doctor_plan
import torch
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard

HAS_GPU = torch.cuda.is_available()
HAS_BFLOAT16 = not HAS_GPU or torch.cuda.is_bf16_supported(including_emulation=False)
CONTEXT = 1024 if HAS_GPU else 8
HEAD_WIDTH = 64
BYTE_VALUES = 256

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--width", type=int, default=512 if HAS_GPU else HEAD_WIDTH)
parser.add_argument("--layers", type=int, default=4 if HAS_GPU else 1)
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--dtype", default="bfloat16" if HAS_BFLOAT16 else "float16")
parser.add_argument("--wrap", choices=["ddp", "fsdp", "offload", "none"], default="ddp")
parser.add_argument("--compile", metavar="MODE")
parser.add_argument("--fp8", action="store_true", help="use Transformer Engine for the head")
parser.add_argument("--deterministic", action="store_true")
parser.add_argument("--side-stream", action="store_true", help="decay weights on another stream")


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.merge = nn.Sequential(nn.Linear(width, width), nn.Dropout(0.1))
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, hidden: torch.Tensor) -> Any:
        heads = self.project(hidden).unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        query, key, value = heads.unbind()
        attended = nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.merge(attended.transpose(1, 2).flatten(2))
        return hidden + self.feed_forward(hidden)


def import_engine() -> Any:
    import transformer_engine.common.recipe
    import transformer_engine.pytorch

    return transformer_engine


def use_fp8() -> Any:
    """Return a context with delayed scaling, the recipe whose scales are state."""
    engine = import_engine()
    return engine.pytorch.autocast(recipe=engine.common.recipe.DelayedScaling())


def build_model(options: argparse.Namespace, device: torch.device) -> Any:
    """With FSDP, shard each block at once, so that the model need not fit on one GPU."""
    width = options.width
    is_sharded = options.wrap in ("fsdp", "offload")
    policy = CPUOffloadPolicy(pin_memory=HAS_GPU) if options.wrap == "offload" else OffloadPolicy()

    def shard(module: nn.Module) -> Any:
        return fully_shard(module, offload_policy=policy) if is_sharded else module

    def on_device(layer: Any, *sizes: int) -> Any:
        with device:
            return layer(*sizes)

    blocks = [shard(on_device(Block, width)) for _ in range(options.layers)]
    embedding = on_device(nn.Embedding, BYTE_VALUES, width)
    linear = import_engine().pytorch.Linear if options.fp8 else nn.Linear
    head = on_device(nn.LayerNorm, width), on_device(linear, width, BYTE_VALUES)
    model = shard(nn.Sequential(embedding, *blocks, *head))
    return nn.parallel.DistributedDataParallel(model) if options.wrap == "ddp" else model


class Training:
    """The state of a training, and its step. It needs a process group."""

    def __init__(self, options: argparse.Namespace, device: torch.device) -> None:
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"  # for deterministic matrix products
        torch.use_deterministic_algorithms(options.deterministic)
        torch.backends.cuda.enable_cudnn_sdp(False)  # newer GPUs prefer it to flash attention
        torch.manual_seed(torch.distributed.get_rank())
        self.options = options
        self.device = device
        self.model = build_model(options, device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=3e-4, fused=HAS_GPU)
        self.scaler = torch.amp.GradScaler(device.type, enabled=options.dtype == "float16")
        self.order = torch.Generator().manual_seed(torch.initial_seed())
        self._text = torch.frombuffer(doctor_plan.read_text(), dtype=torch.uint8)
        self._forward = torch.compile(
            self.model, mode=options.compile, disable=options.compile is None
        )
        # No hook sees a write through such an alias.
        self._aliases = [weight.data for weight in self.model.parameters() if options.side_stream]

    def train_step(self, step: int) -> None:
        if self._aliases:
            device_module = torch.get_device_module(self.device)
            with device_module.stream(device_module.Stream()):
                torch._foreach_mul_(self._aliases, 0.999)
            device_module.synchronize()
        last_start = len(self._text) - CONTEXT - 1
        starts = torch.randint(last_start, (self.options.batch, 1), generator=self.order)
        rows = self._text[starts + torch.arange(CONTEXT + 1)].long().to(self.device)
        with torch.autocast(self.device.type, getattr(torch, self.options.dtype), enabled=HAS_GPU):
            with use_fp8() if self.options.fp8 else nullcontext():
                logits = self._forward(rows[:, :-1])
            loss = nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        loss.item()  # like most scripts; it waits for the GPU, and may wait for a download
        doctor_plan.finish_step(step, torch.cuda.max_memory_allocated() if HAS_GPU else 0)


def main() -> None:
    import keepstep  # outside a job, it only creates the process group

    run = keepstep.start()
    doctor_plan.report(device=str(run.device))
    training = Training(parser.parse_args(), run.device)
    doctor_plan.report(restoring=True)
    if "KEEPSTEP_JOB_ID" in os.environ:
        run.restore(
            model=training.model,
            optimizer=training.optimizer,
            scaler=training.scaler,
            order=training.order,
        )
    doctor_plan.report(restoring=False)
    if doctor_plan.PREVIOUS_FAULT == "forget optimizer":
        training.optimizer.state.clear()
    if doctor_plan.PREVIOUS_FAULT == "forget data":
        training.order.manual_seed(run.rank)
    for step in range(run.steps + 1, doctor_plan.STEPS + 1):
        training.train_step(step)
        if "KEEPSTEP_JOB_ID" in os.environ:
            run.step()
    doctor_plan.report(weights=doctor_plan.hash_weights(training.model))


if __name__ == "__main__":
    main()
