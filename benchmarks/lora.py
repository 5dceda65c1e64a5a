"""Count the bytes that a snapshot and a checkpoint write for LoRA, beside the bytes that change: 650 MB of frozen weights, on one rank."""

from __future__ import annotations

import tempfile
from pathlib import Path

import torch
from states import WIDTH, State, snapshots_of

from keepstep.snapshot.formats.slots import unpin_snapshots
from workers.checkpoint.writer import commit_checkpoint, write_share

ADAPTERS, ADAPTER_RANK = 28, 8
FROZEN_LAYERS = 155


class Lora(State):
    def __init__(self) -> None:
        frozen = torch.nn.ModuleList(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(FROZEN_LAYERS)).requires_grad_(False)
        adapters = torch.nn.ParameterList(torch.randn(ADAPTER_RANK, WIDTH) for _ in range(2 * ADAPTERS))
        self.model = torch.nn.ModuleDict({"frozen": frozen, "adapters": adapters})
        self.optimizer = torch.optim.AdamW(adapters.parameters())
        self.changing = 3 * sum(adapter.nbytes for adapter in adapters)

    def update(self) -> None:
        for adapter in self.optimizer.param_groups[0]["params"]:
            adapter.grad = torch.randn_like(adapter)
        self.optimizer.step()


def measure(shm: Path, storage: Path) -> str:
    state, stored = Lora(), []
    with snapshots_of(state, shm) as run:
        writer = run._session.snapshots.writer
        for _ in range(2):
            state.update()
            run.step()
            writer.pin_newest()
            share = write_share(shm, str(storage), run.steps, attempt=0, generation=0, node_index=0, node_count=1, ranks=[0])
            commit_checkpoint(str(storage), "bench", 0, 0, run.steps, 1, [share], started_at=0, now=0)
            unpin_snapshots(shm, [0], run.steps)
            stored.append(sum(file.stat().st_size for file in storage.rglob("*") if file.is_file()))
    rows = {"a snapshot": writer.bytes_written, "the first checkpoint": stored[0], "a later checkpoint": stored[1] - stored[0]}
    lines = [f"| {name} | {size / 1e6:.1f} | {size / state.changing:.2f} |" for name, size in rows.items()]
    return "\n".join([f"| LoRA | MB written | times the {state.changing / 1e6:.1f} MB that change |", "|---|---|---|", *lines])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="ks-bench-", dir="/dev/shm") as memory, tempfile.TemporaryDirectory(prefix="ks-bench-") as disk:
        print(measure(Path(memory), Path(disk)))
