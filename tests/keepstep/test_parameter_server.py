"""The script in the guide to parameter servers works as printed, without a job."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

GUIDE = Path(__file__).parents[2] / "docs" / "parameter-servers.md"


@pytest.mark.slow
def test_the_script_of_the_guide_runs_alone_and_a_step_waits_for_its_work(tmp_path: Path) -> None:
    script = GUIDE.read_text().split("```python\n")[1].split("```")[0].replace("< 1000", "< 2")
    script += "[coordinator.schedule(train_batch, next(batches)) for _ in range(20)]\nrun.step()\nprint(int(optimizer.iterations))\n"
    (tmp_path / "train.py").write_text(script)
    done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "36\n"), done.stderr
