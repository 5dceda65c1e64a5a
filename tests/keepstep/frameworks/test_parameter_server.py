"""The script in the guide to parameter servers works as printed, without a job."""

from pathlib import Path

import pytest

from tests.keepstep.warm import WarmLauncher

GUIDE = Path(__file__).parents[3] / "docs" / "how-to/parameter-servers.md"


@pytest.mark.exhaustive
def test_the_script_of_the_guide_runs_alone_and_a_step_waits_for_its_work(warm_tensorflow: WarmLauncher, tmp_path: Path) -> None:
    script = GUIDE.read_text().split("```python\n")[1].split("```")[0].replace("< 1000", "< 2")
    script += "[coordinator.schedule(train_batch, next(batches)) for _ in range(20)]\nrun.step()\n"
    script += "print('updates=', int(optimizer.iterations))\n"
    (tmp_path / "train.py").write_text(script)
    assert warm_tensorflow.alone(str(tmp_path / "train.py"), tmp_path)["updates="] == "36"
