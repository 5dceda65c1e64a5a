import os
from pathlib import Path

import pytest


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, with a script, on a machine without a scheduler."""
    for name in [name for name in os.environ if name.startswith(("SLURM", "PET_", "KUBERNETES_", "JOB_COMPLETION"))]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("import torch\n")
    return tmp_path
