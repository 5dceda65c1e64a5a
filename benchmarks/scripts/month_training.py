"""The training of the bad month: `month_training.py keepstep|torchrun|ray FOLDER`. Its body is sharded, and its head is replicated.

Each rank logs its steps in FOLDER, and finds there the faults that it must suffer. The peers use the script's own checkpoints.
"""

import hashlib
import os
import signal
import socket
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

WIDTH = 640  # large enough for parity
FAILS_AFTER_S = 3  # on a failing node
PEER_TIMEOUT_S = 30  # of a collective; the default is 30 minutes
ERRORS = {
    "gpu_error": RuntimeError("CUDA error: unspecified launch failure"),
    "failed_read": OSError(5, "Input/output error", "shard-17.tar"),
    "out_of_memory": MemoryError(),
}


class Training:
    def __init__(self, folder: Path) -> None:
        self.folder, self.rank, self.host = folder, dist.get_rank(), socket.gethostname()
        self._started_at = time.monotonic()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH))
        fully_shard(self.body, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        self.head = nn.parallel.DistributedDataParallel(nn.Linear(WIDTH, 8, bias=False))
        self.optimizer = torch.optim.AdamW([*self.body.parameters(), *self.head.parameters()], lr=1e-4)
        torch.manual_seed(1 + self.rank)
        if self._take("dies-at-start"):
            os.kill(os.getpid(), signal.SIGKILL)

    def _take(self, name: str) -> bool:
        try:
            (self.folder / name).unlink()
        except FileNotFoundError:
            return False
        return True

    def _suffer(self) -> None:
        is_slow = (self.folder / f"slow_node-{self.host}").exists()
        time.sleep(float(os.environ["BENCH_PAUSE_S"]) * (4 if is_slow else 1))
        if time.monotonic() - self._started_at > FAILS_AFTER_S and (self.folder / f"failing_node-{self.host}").exists():
            os.kill(os.getpid(), signal.SIGSEGV)
        for kind, error in ERRORS.items():
            if self._take(f"{kind}-{self.host}"):
                raise error
        if self._take(f"flipped_bit-{self.host}"):
            self.head.module.weight.data.view(torch.int32)[0, 0] ^= 1 << 20

    def train(self, step: int) -> float:
        self._suffer()
        inputs = torch.randn(8, WIDTH)
        loss = (self.head(self.body(inputs)) - inputs[:, :8]).square().mean()
        self.optimizer.zero_grad()
        (loss * (torch.nan if self._take(f"nan-{self.host}") else 1.0)).backward()
        self.optimizer.step()
        with (self.folder / f"rank-{self.rank}").open("a") as log:
            log.write(f"{time.time()} {step} {os.getpid()} {self.host}\n")
        return float(loss.item())

    def is_last(self, step: int) -> bool:
        return (self.folder / f"last-{step}").exists()

    def write_digest(self) -> None:
        weights = [*(shard.to_local() for shard in self.body.parameters()), *self.head.parameters()]
        digest = hashlib.sha256(b"".join(weight.detach().numpy().tobytes() for weight in weights))
        (self.folder / f"digest-{self.rank}").write_text(digest.hexdigest())


def train_with_keepstep(folder: Path) -> None:
    import keepstep

    run = keepstep.start()
    training = Training(folder)
    run.restore(body=training.body, head=training.head, optimizer=training.optimizer)
    while not training.is_last(run.steps):
        run.step(loss=training.train(run.steps + 1))
        if run.should_stop:
            return
    training.write_digest()


def train_with_checkpoints(folder: Path) -> None:
    """Write to two sets of files in turn. The file ``newest`` exists from the start, so an unmounted storage is an error."""
    training, every = Training(folder), int(os.environ["BENCH_CHECKPOINT_EVERY"])
    storage = Path(os.environ["BENCH_STORAGE"])
    parts = training.body, training.head, training.optimizer
    if step := int((storage / "newest").read_text()):
        random_state, *states = torch.load(storage / f"{step // every % 2}-{training.rank}.pt", weights_only=False)
        torch.set_rng_state(random_state)
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
    while not training.is_last(step):
        step += 1
        training.train(step)
        if step % every == 0:
            torch.save([torch.get_rng_state(), *(part.state_dict() for part in parts)], storage / f"{step // every % 2}-{training.rank}.pt")
            dist.barrier()
            if training.rank == 0:
                (storage / "draft").write_text(str(step))
                (storage / "draft").replace(storage / "newest")
    training.write_digest()


def train_with_torchrun(folder: Path) -> None:
    dist.init_process_group("gloo", timeout=timedelta(seconds=PEER_TIMEOUT_S))
    train_with_checkpoints(folder)
    dist.destroy_process_group()


def train_with_ray(folder: Path) -> None:
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.torch import TorchConfig, TorchTrainer

    TorchTrainer(
        lambda: __import__("month_training").train_with_checkpoints(folder),
        torch_config=TorchConfig(backend="gloo", timeout_s=PEER_TIMEOUT_S),
        scaling_config=ScalingConfig(num_workers=int(os.environ["BENCH_RANKS"])),
        run_config=RunConfig(name="month", storage_path=os.environ["BENCH_STORAGE"], failure_config=FailureConfig(max_failures=-1)),
    ).fit()


if __name__ == "__main__":
    {"keepstep": train_with_keepstep, "torchrun": train_with_torchrun, "ray": train_with_ray}[sys.argv[1]](Path(sys.argv[2]))
