"""torchtitan with FSDP on two ranks, unchanged and with the recipe. It saves its own checkpoint every 3 steps."""

from contextlib import closing
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage
from tests.keepstep.warm import WarmLauncher

SCRIPTS = Path(__file__).parents[2] / "benchmarks/scripts"
PROGRAM = f"{SCRIPTS}/stack_torchtitan.py fsdp --steps 8 --every 3 --ema"


def test_steps_are_counted_and_the_recipe_resumes_exactly(shm: Path, tmp_path: Path) -> None:
    with closing(WarmLauncher(tmp_path, PYTHONPATH=str(SCRIPTS / "torchtitan_on_cpus"), HF_HOME="cache", HF_HUB_OFFLINE="1")) as warm:
        undisturbed = warm.run(shm, 2, f"{PROGRAM} --output-dir unchanged --own-checkpoints", [0, 0])
        warm.run(shm, 2, f"{PROGRAM} --output-dir unchanged --own-checkpoints --resume-step 6", [0, 0])
        counted = StatusPage.open(NodeFiles(shm).counted_steps(1)).read()
        assert (counted.restored, [step for step, _ in counted.steps]) == (6, [7, 8])

        warm.run(shm, 2, f"{PROGRAM} --die-in 6", [-9, -9])
        resumed = warm.run(shm, 2, PROGRAM, [0, 0], {"source": "memory", "step": 5})
        assert "keepstep:" not in warm.text(0)
    for found, expected in zip(resumed, undisturbed, strict=True):
        steps = {name: weights for name, weights in found.items() if name.startswith("step=")}
        assert steps == {name: expected[name] for name in ("step=6", "step=7", "step=8")}
