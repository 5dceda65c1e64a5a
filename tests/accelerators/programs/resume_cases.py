"""Trains one small model for each case, side by side, and prints a checksum of each. ``kill`` as an argument kills it after step 4."""

import hashlib
import os
import signal
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer

import keepstep
from keepstep.state.in_place import iter_leaves
from tests.accelerators.subclasses import LowBitMomentum, Quantized, Wrapped

KILL_AT, STEPS = 4, 6
run = keepstep.start()
device = run.device
torch.manual_seed(run.rank)


def plain(tensor):
    while hasattr(tensor, "__tensor_flatten__"):
        tensor = getattr(tensor, tensor.__tensor_flatten__()[0][0])
    return tensor


def tensors(tree):
    return [plain(leaf) for _, leaf in iter_leaves(tree) if torch.is_tensor(leaf)]


class Average:
    """Keeps the tensors that it is given. ``latest`` is missing until the first update."""

    def __init__(self):
        self.mean, self.latest = torch.zeros(3, device=device), None

    def update(self, value):
        self.mean.lerp_(value if self.latest is None else value + self.latest, 0.1)
        self.latest = value.clone()

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class Case:
    """``features`` are the words of its name. With "graph", it warms up and keeps the addresses of its state, as a CUDA graph does."""

    def __init__(self, name):
        self.name, self.features = name, (features := name.split("+"))
        extra = {"ddp": nn.BatchNorm1d(3), "dropout": nn.Dropout()}.get(name, nn.Identity())
        self.network = network = nn.Sequential(nn.Linear(4, 3, bias="zero" in features), extra).to(device)
        if "float8" in features:
            network[0].weight = nn.Parameter(Wrapped(network[0].weight.detach()))
        self.model = fully_shard(network) if "fully_shard" in features else nn.parallel.DistributedDataParallel(network)
        options = {key: True for key in ("fused", "capturable") if key in features}
        options["lr"] = torch.tensor(0.01, device=device) if "capturable" in features else 0.01
        if "zero" in features:
            self.optimizer = ZeroRedundancyOptimizer(network.parameters(), torch.optim.AdamW)
        else:
            self.optimizer = (
                LowBitMomentum(network.parameters()) if "low_bit" in features else torch.optim.AdamW(network.parameters(), **options)
            )
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, 9)
        self.scaler = torch.amp.GradScaler(device.type, growth_interval=2, enabled="scaler" in features)
        if "graph" in features:
            self.train(1)
        self.captured = self.state() if "graph" in features else []

    def parts(self):
        return {f"{self.name}.{key}": getattr(self, key) for key in ("model", "optimizer", "scheduler", "scaler")}

    def state(self):
        optimizer = getattr(self.optimizer, "optim", self.optimizer)
        state = [[optimizer.state.get(param), param.grad] for param in self.network.parameters()]
        return tensors(
            [state, optimizer.param_groups[0]["lr"], self.scheduler.base_lrs, self.scaler._scale if "scaler" in self.name else 0]
        )

    def train(self, step):
        batch = torch.randn(4, 4).to(device)
        with torch.autocast(device.type, torch.bfloat16, enabled="bf16" in self.features):
            loss = (self.model(batch).float() - 1).square().mean()
        self.scaler.scale(loss).backward()
        if "window" not in self.features or step % 2:
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.scheduler.step()
            self.optimizer.zero_grad(set_to_none="graph" not in self.features)


def show(name, tree):
    found = [(str(one.device), one.requires_grad, one.tolist()) for one in tensors(tree)]
    print(f"{name}= {hashlib.sha256(repr(found).encode()).hexdigest()}")


NAMES = "ddp dropout fused capturable bf16 scaler window zero fully_shard"
NAMES += " graph+capturable+window graph+fused+scaler graph+zero graph+fully_shard low_bit fully_shard+float8 graph+fully_shard+low_bit"
cases = [Case(name) for name in NAMES.split()]
average, mean = Average(), torch.zeros(3, device=device)
held = average.mean
trees = {
    "tree": {"mean": mean, "grows": torch.zeros(0, device=device), "host": torch.zeros(3, device=device), "later": []},
    "nothing": None,
    "nested": (Wrapped(Quantized.of(torch.ones(3, device=device))),),
}
parts = {name: part for case in cases for name, part in case.parts().items()}
restored = run.restore(**parts, **trees, average=average)
tree, nothing, nested = trees["tree"], restored.nothing, trees["nested"]
moved = [case.name for case in cases if case.captured and [t.data_ptr() for t in case.captured] != [t.data_ptr() for t in case.state()]]
print(f"moved= {moved + ['average'] * (average.mean is not held) + ['tree'] * (tree['mean'] is not mean)}")

while run.steps < STEPS:
    for case in cases:
        case.train(run.steps)
    value = torch.randn(3, device=device)
    average.update(value)
    mean.lerp_(value, 0.1)
    nested[0].inner.lerp_(value, 0.1)
    tree["grows"] = torch.cat([tree["grows"], value])
    tree["host"] = value.cpu() + (tree["host"] if run.steps else 0)
    tree["later"].append(sum(tree["later"], value))
    nothing = value if nothing is None else nothing + value
    run.step(nothing=nothing)
    if "kill" in sys.argv and run.steps == KILL_AT:
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
for case in cases:
    show(case.name, [case.network.state_dict(), case.state()])
show("tree", [tree, nothing, nested])
show("average", average.state_dict())
dist.barrier()
