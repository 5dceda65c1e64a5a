"""What the scripts ``stack_*.py`` share: a Llama with 0.1 M parameters, its data, and what makes the libraries shard on CPUs."""

import argparse
import hashlib
import os
import time
from pathlib import Path

import deepspeed
import torch
from accelerate import DistributedType, PartialState
from transformers import LlamaConfig, LlamaForCausalLM

BATCH, EVERY = 4, 100
PACE = Path(os.environ["BENCH_PACE"])  # has the seconds of sleep per step, in place of a larger model's work

parser = argparse.ArgumentParser()
parser.add_argument("sharding", choices=["ddp", "fsdp", "zero2", "zero3"])
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--own-checkpoints", action="store_true", help=f"save every {EVERY} steps and resume, without KeepStep")
args = parser.parse_args()

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # use gloo, which needs no compiler
PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_GPU if args.sharding == "fsdp" else DistributedType.MULTI_CPU)
PartialState.set_device = lambda state: setattr(state, "device", torch.device("cpu"))


def llama():
    torch.manual_seed(0)
    sizes = {"vocab_size": 256, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(**sizes, attention_dropout=0.1))


def samples():
    return [{"input_ids": ids, "labels": ids} for ids in torch.randint(1, 256, (1024, 16), generator=torch.Generator().manual_seed(1))]


def deepspeed_config():
    zero = {"stage": int(args.sharding[-1]), "reduce_bucket_size": 10**6, "allgather_bucket_size": 10**6}
    return {"zero_optimization": zero, "train_micro_batch_size_per_gpu": BATCH}


def finish_step(step):
    time.sleep(float(PACE.read_text()))
    print(f"\nstep={step}", flush=True)


def print_weights(model):
    with deepspeed.zero.GatheredParameters(params := list(model.parameters())):
        data = b"".join(getattr(param, "full_tensor", param.clone)().detach().numpy().tobytes() for param in params)
    print(f"\nweights={hashlib.sha256(data).hexdigest()}", flush=True)
