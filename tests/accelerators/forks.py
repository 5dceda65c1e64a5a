"""Jobs under a real launcher whose imports may start a device."""

import asyncio
from pathlib import Path
from typing import Any

from tests.workers.local_ranks import ranked

TRAINS = """
import time, torch
weight = torch.ones(2, device=torch.accelerator.current_accelerator(), requires_grad=True)
weight.sum().backward()
print("device=", weight.grad.device, "of", torch.accelerator.device_count())
time.sleep(0.5)  # an autograd thread that takes the GIL while Python exits aborts the process
"""


def add_plugin(folder: Path, code: str) -> None:
    """Write a backend plugin, which ``import torch`` runs if ``folder`` is on the module path."""
    (folder / "eager-0.dist-info").mkdir()
    (folder / "eager-0.dist-info/METADATA").write_text("Name: eager\nVersion: 0\n")
    (folder / "eager-0.dist-info/entry_points.txt").write_text("[torch.backends]\neager = eager:install\n")
    (folder / "eager.py").write_text(f"import os, torch\n{code}\ndef install(): pass\n")


def run_job(home: Path, script: str, framework: str = "pytorch", **changes: Any) -> tuple[str, str]:
    """Run one rank on a GPU. Return its output and the job's events."""

    async def job() -> tuple[str, str]:
        async with ranked(home, script, framework=framework, gpus_per_node=1, **changes) as one:
            (report,) = await one.all_ended()
            assert report.exit_code == 0, one.log(0)
            return one.log(0), " ".join(f"{reason}: {text}" for _, reason, text in one.context.notes)

    return asyncio.run(job())
