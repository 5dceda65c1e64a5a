"""Makes a ``Run`` with the PyTorch adapter in the test's own process."""

import json
from pathlib import Path

from keepstep.frameworks.pytorch.adapter import TorchAdapter
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run


def torch_run(shm: Path, restored: int | None = None, is_foreign: bool = False) -> Run:
    """Return a run that takes a snapshot after each step. ``restored``: the step of the snapshot to resume from."""
    StatusPage.create(shm / "board-0", 0, 0)
    variables = {"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "1"}
    if restored:
        variables["KEEPSTEP_RESTORE"] = json.dumps(
            {"step": restored, "source": "memory", "staged": None, "source_folders": [] if is_foreign else None}
        )
    environment = read_environment(variables)
    return Run(environment, TorchAdapter(environment.position, launched=False))
