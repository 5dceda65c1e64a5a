"""Measures how often a repeated step finds an injected fault, how often it raises a false alarm, and what sketches and checks cost.

    python -m benchmarks.verification [--rounds 20] [--cost]

Each resume is a real `run.restore` from a snapshot, in this process. It uses an accelerator if torch has one.
"""

import argparse
import contextlib
import io
import json
import os
import random
import shutil
import tempfile
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import nn

from keepstep.common.save_intervals import FIRST_CHECKPOINT_S
from keepstep.data import Batches
from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.protocol.verification import StepVerdict, read_verdict
from keepstep.run.api import Run

TEXT = torch.tensor(list(" ".join(topics.values()).encode()))
LENGTH, BATCH, STEPS_APART = 8, 16, 7
FAULTS = ("optimizer", "schedule", "random state", "data order", "replay buffer")
RIGHT_PER_ROUND = 10
COST_STEPS, STEP_S = 64, 0.2


@dataclass(frozen=True)
class Setup:
    """``noise``: the relative error of each gradient. It stands in for kernels that add in a varying order."""

    dtype: torch.dtype
    optimizer: str
    noise: float


SETUPS = {
    "float32, AdamW": Setup(torch.float32, "AdamW", 0.0),
    "float32, AdamW, noise 2^-8": Setup(torch.float32, "AdamW", 2**-8),
    "float32, SGD, noise 1e-6": Setup(torch.float32, "SGD", 1e-6),
    "bfloat16, AdamW, noise 2^-8": Setup(torch.bfloat16, "AdamW", 2**-8),
    "float16, SGD, noise 2^-11": Setup(torch.float16, "SGD", 2**-11),
}


def start_run(shm: Path, step: int = 0, every: str = "1") -> Run:
    StatusPage.create(NodeFiles(shm).status_page(0), 0, 0)
    variables = {"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": every}
    if step:
        variables |= {"KEEPSTEP_GENERATION": "1", "KEEPSTEP_RESTORE": json.dumps({"step": step, "source": "memory"})}
    environment = read_environment(variables)
    return Run(environment, TorchAdapter(environment.position, launched=False))


class Training:
    """A small transformer with dropout and a cosine schedule. Half of each batch comes from a replay buffer."""

    def __init__(self, run: Run, setup: Setup) -> None:
        torch.manual_seed(0)
        random.seed(0)
        layers = nn.Embedding(256, 32), nn.TransformerEncoderLayer(32, 2, 64, 0.1, batch_first=True), nn.Linear(32, 256)
        self.run, self.setup = run, setup
        self.model = nn.Sequential(*layers).to(run.device, setup.dtype)
        options = {"lr": 0.05, "momentum": 0.9} if setup.optimizer == "SGD" else {"lr": 1e-3}
        self.optimizer = getattr(torch.optim, setup.optimizer)(self.model.parameters(), **options)
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, 400)
        self.data = Batches(20_000, BATCH // 2)
        self.replay: list[int] = []
        self._fresh = self.schedule.state_dict(), self.data.state_dict()
        run.restore(model=self.model, optimizer=self.optimizer, schedule=self.schedule, data=self.data, replay=self.replay)

    def lose(self, fault: str) -> None:
        """Put one piece of state back to what the script has built."""
        if fault == "optimizer":
            self.optimizer.state.clear()
        elif fault == "schedule":
            self.schedule.load_state_dict(self._fresh[0])
        elif fault == "random state":
            torch.manual_seed(0)
        elif fault == "data order":
            self.data.load_state_dict(self._fresh[1])
        elif fault == "replay buffer":
            self.replay.clear()

    def train(self, steps: int, kernels: torch.Generator) -> None:
        for _, indices in zip(range(steps), self.data, strict=False):
            self.replay += map(int, indices)
            starts = torch.tensor([*indices, *random.choices(self.replay, k=BATCH // 2)]) * LENGTH
            batch = TEXT[starts[:, None] + torch.arange(LENGTH + 1)].to(self.run.device)
            nn.functional.cross_entropy(self.model(batch[:, :-1]).flatten(0, 1).float(), batch[:, 1:].flatten()).backward()
            for param in self.model.parameters():
                assert param.grad is not None
                param.grad.copy_(param.grad * (1 + self.setup.noise * torch.randn(param.shape, generator=kernels)).to(param.device))
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.schedule.step()
            self.run.step()
        self.run._snapshots.wait_for_copy()


def repeat_step(shm: Path, step: int, setup: Setup, fault: str, kernels: torch.Generator) -> StepVerdict:
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(shm, copy, dirs_exist_ok=True, ignore=shutil.ignore_patterns("metrics-*"))
        training = Training(start_run(Path(copy), step - 1), setup)
        training.lose(fault)
        training.train(1, kernels)
        verdict = read_verdict(Path(copy), 0, 1)
    assert verdict is not None
    return verdict


def count_verdicts(setup: Setup, rounds: int, right_per_round: int = RIGHT_PER_ROUND) -> dict[str, Counter[str]]:
    """Return the verdicts by fault. Each round resumes at another step."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    kernels = torch.Generator().manual_seed(1)
    with tempfile.TemporaryDirectory() as shm, contextlib.redirect_stderr(io.StringIO()):
        training = Training(start_run(Path(shm)), setup)
        for _ in range(rounds):
            training.train(STEPS_APART, kernels)
            for fault in (*FAULTS, *["none"] * right_per_round):
                os.environ["KEEPSTEP_STAGE"] = "training"  # these loops stand for restarts
                counts[fault][str(repeat_step(Path(shm), training.run.steps, setup, fault, kernels).verification)] += 1
    return counts


class CostMeter:
    """Adds up the CPU seconds of methods, so that other work on the machine hardly counts."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = defaultdict(float)

    def watch(self, label: str, owner: object, *names: str) -> None:
        for name in names:
            setattr(owner, name, partial(self.call, label, getattr(owner, name)))

    def call(self, label: str, method: Any, *args: Any) -> Any:
        begun = time.thread_time()
        result = method(*args)
        self.seconds[label] += time.thread_time() - begun
        return result


def measure_cost(layers: int, every: str) -> tuple[dict[str, float], int]:
    """Return shares of the steps' time, and the steps between snapshots. A layer has 12 tensors and 0.8 M weights."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shm:
        run = start_run(Path(shm), every=every)
        model = nn.Sequential(*(nn.TransformerEncoderLayer(256, 4, 1024) for _ in range(layers))).to(run.device)
        optimizer = torch.optim.AdamW(model.parameters())
        run.restore(model=model, optimizer=optimizer, schedule=torch.optim.lr_scheduler.StepLR(optimizer, 10), data=Batches(100, 1))
        snapshots, meter = run._snapshots, CostMeter()
        replica = snapshots.digester
        replica._place = replace(replica._place, world_size=2)  # a single rank has nothing to compare
        meter.watch("sketches", snapshots.verifier, "step_finished", "snapshot_begins")
        meter.watch("NaN", snapshots.verifier, "_take_sample", "_check_arrived_samples_for_nan")  # sketches share these samples
        meter.watch("replicas", replica, "step_finished", "mark_snapshot", "check_snapshot")
        for param in model.parameters():
            param.grad = torch.ones_like(param)
        for _ in "warm up", "measure":
            meter.seconds.clear()
            for _step in range(COST_STEPS):
                end = time.monotonic() + STEP_S
                optimizer.step()
                while time.monotonic() < end:
                    torch.ones(256, 256) @ torch.ones(256, 256)
                run.step(loss=1.0)
        shares = {label: seconds / COST_STEPS / STEP_S for label, seconds in meter.seconds.items()}
        meter.call("digest", replica._capture_and_publish)
        assert replica._last_digest is not None
        shares["replicas"] += meter.seconds["digest"] / FIRST_CHECKPOINT_S  # `auto` seldom saves more often
        run.finish()
    return shares | {"both checks": shares["NaN"] + shares["replicas"]}, snapshots.interval.every


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="steps at which each setup resumes")
    parser.add_argument("--cost", action="store_true", help="measure only the cost")
    options = parser.parse_args()
    os.environ["KEEPSTEP_STAGE"] = "training"  # it resumes from another place in this file
    if options.cost:
        for layers, every in (16, "auto"), (1, "auto"), (1, "1"):
            shares, interval = measure_cost(layers, every)
            costs = ", ".join(f"{label} {share:.2%}" for label, share in sorted(shares.items()))
            print(f"{layers:2} layers, snapshots every {every} ({interval} steps): {costs} of steps of {STEP_S} s")
        return
    for name, setup in SETUPS.items():
        for fault, verdicts in count_verdicts(setup, options.rounds).items():
            print(f"{name:30} lost: {fault:14} {dict(verdicts)}", flush=True)


if __name__ == "__main__":
    main()
