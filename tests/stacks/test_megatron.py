"""Megatron-Core's distributed optimizer on two ranks. An unchanged script resumes from its own checkpoints, and gets a true verdict."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.protocol.verification import read_verdict
from tests.keepstep.frameworks.exact_resume import final_weights, step_lines
from tests.keepstep.warm import WarmLauncher

PROGRAM = Path(__file__).parent / "programs/train_megatron.py"
WHEN = "out/step_*/metadata.json"  # as in the guide
RANKS = 2


@pytest.fixture(scope="module")
def launcher(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmLauncher]:
    with closing(WarmLauncher(tmp_path_factory.mktemp("megatron"))) as made:
        yield made


@pytest.fixture(scope="module")
def straight(launcher: WarmLauncher, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return launcher.run(None, RANKS, str(PROGRAM), [0] * RANKS, CWD=str(tmp_path_factory.mktemp("straight")))[0]


@pytest.mark.parametrize(("options", "verdict"), [("", "exact"), ("--forget-generator", "differs")])
def test_the_verdict_agrees_with_the_final_weights(
    launcher: WarmLauncher, straight: dict[str, str], shm: Path, tmp_path: Path, options: str, verdict: str
) -> None:
    launcher.run(shm, RANKS, f"{PROGRAM} --die-in 6", [-9] * RANKS, CWD=str(tmp_path))
    (newest,) = tmp_path.glob(WHEN)
    resumed, _ = launcher.run(shm, RANKS, f"{PROGRAM} --load {newest} {options}", [0] * RANKS, CWD=str(tmp_path))

    assert next(iter(step_lines(resumed))) == "step=4"
    assert read_verdict(shm, 0, launcher.generation).verification == verdict
    assert (final_weights(resumed) == final_weights(straight)) == (verdict == "exact")
