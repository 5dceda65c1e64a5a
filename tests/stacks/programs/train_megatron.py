"""Trains with Megatron-Core's distributed optimizer, and writes a distributed checkpoint every 3 steps. It knows nothing of KeepStep.

Its first start kills itself in the step --die-in. With --forget-generator, a resume draws other batches.
"""

import argparse
import hashlib
import os
import signal
from pathlib import Path

import megatron_on_cpus  # noqa: F401
import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing, parallel_state
from megatron.core.dist_checkpointing.mapping import ShardedObject
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer import MegatronModule, TransformerConfig

STEPS, SAVE_EVERY, WIDTH = 8, 3, 32
parser = argparse.ArgumentParser()
parser.add_argument("--load")
parser.add_argument("--die-in", type=int)
parser.add_argument("--forget-generator", action="store_true")
options = parser.parse_args()


class Network(MegatronModule):
    def __init__(self, config):
        super().__init__(config)
        common = {"config": config, "init_method": config.init_method, "bias": True, "skip_bias_add": False}
        self.up = ColumnParallelLinear(WIDTH, 4 * WIDTH, **common)
        self.down = RowParallelLinear(4 * WIDTH, WIDTH, input_is_parallel=True, **common)

    def forward(self, x):
        return self.down(self.up(x)[0].relu())[0]


def sharded_state(step, is_loading=False):
    metadata = {"distrib_optim_sharding_type": "dp_reshardable", "dp_cp_group": dist.group.WORLD}
    weights = network.sharded_state_dict(metadata=metadata)
    return {
        "model": weights,
        "optimizer": optimizer.sharded_state_dict(weights, is_loading, metadata=metadata),
        "generator": ShardedObject("generator", generator.get_state(), (dist.get_world_size(),), (dist.get_rank(),)),
        "step": step,
    }


dist.init_process_group("gloo")
parallel_state.initialize_model_parallel()
torch.manual_seed(0)
config = TransformerConfig(num_layers=1, hidden_size=WIDTH, num_attention_heads=1, use_cpu_initialization=True)
network = Network(config)
model = DistributedDataParallel(config, DistributedDataParallelConfig(use_distributed_optimizer=True), network)
optimizer = get_megatron_optimizer(OptimizerConfig(lr=0.01, use_distributed_optimizer=True), [model])
generator = torch.Generator().manual_seed(dist.get_rank())
last_step = 0
if options.load:
    adam = optimizer.optimizer  # PyTorch's, because Transformer Engine is missing. Megatron-Core cannot load into an empty one
    for weight in (weight for group in adam.param_groups for weight in group["params"]):
        adam.state[weight] = {"step": torch.zeros(()), "exp_avg": torch.zeros_like(weight), "exp_avg_sq": torch.zeros_like(weight)}
    state = dist_checkpointing.load(sharded_state(0, is_loading=True), Path(options.load).parent)
    network.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    for moments in adam.state.values():
        moments["step"] = moments["step"].clone()  # it gives all weights one counter, which each of them would advance
    if not options.forget_generator:
        generator.set_state(state["generator"])
    last_step = state["step"]

for step in range(last_step + 1, STEPS + 1):
    model.zero_grad_buffer()
    optimizer.zero_grad()
    x = torch.randn(8, 1, WIDTH, generator=generator)
    (model(x) - x.flip(-1)).square().mean().backward()
    model.finish_grad_sync()
    if step == options.die_in and not options.load:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
    print(f"step={step} trained", flush=True)
    if step % SAVE_EVERY == 0:
        (folder := Path(f"out/step_{step}")).mkdir(parents=True, exist_ok=True)
        dist.barrier()
        dist_checkpointing.save(sharded_state(step), folder)
print(f"weights={hashlib.sha256(torch.nn.utils.parameters_to_vector(network.parameters()).detach().numpy()).hexdigest()}")
dist.destroy_process_group()
