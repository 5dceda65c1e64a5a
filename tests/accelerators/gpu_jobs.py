"""Runs ranks of a GPU job, and returns their verdicts."""

import asyncio
import subprocess
from pathlib import Path
from typing import Any

from keepstep.frameworks.gpu_presence import encode_gpu_assignment
from tests.workers.local_agents import NO_SECRETS, led, local_spec
from workers.contract.messages import RankReport
from workers.contract.secrets import Secrets

TWO_GPUS = {"CUDA_VISIBLE_DEVICES": "4,5"}
GIVEN_TWO = TWO_GPUS | encode_gpu_assignment(2, TWO_GPUS)


def build_driver(folder: Path) -> dict[str, str]:
    """Compile driver.c, and return the variables with which a new process finds it."""
    subprocess.run(["gcc", "-shared", "-fPIC", Path(__file__).with_name("driver.c"), "-o", folder / "libcuda.so.1"], check=True)
    return {"LD_LIBRARY_PATH": str(folder)}


def ends_of(script: str, folder: Path, ranks: int, secrets: Secrets = NO_SECRETS, **changes: Any) -> list[RankReport]:
    """Run the ranks under a real agent until all have ended. They need not work together."""

    async def run() -> list[RankReport]:
        async with led(local_spec(folder, processes_per_node=ranks, gpus_per_node=2, **changes), script, secrets) as job:
            (agent,) = job.agents
            await job.until(lambda: agent.parts.launcher.ready, within=120, checkpointing=False)
            await job.launch()
            await job.until(lambda: all(report.ended_at for report in agent.ranks.reports()), within=120, checkpointing=False)
            return list(agent.ranks.reports())

    return asyncio.run(run())
