"""The hooks reach every interpreter of a job, and a hook that cannot work breaks no script."""

import asyncio
import venv
from pathlib import Path

import pytest

from keepstep.frameworks.site.sitecustomize import PATH_LINE
from tests.workers.local_ranks import ranked

pytestmark = pytest.mark.slow
# Versions of libraries that have none of what KeepStep needs.
LIBRARIES = {
    "torch.py": "import random as default_generator",
    "transformers/__init__.py": "",
    "transformers/trainer.py": "class Trainer:\n    def train(self): print('trained')",
}
OTHER_VERSION = "KEEPSTEP_NUMPY=cpython-27:/"  # so that the job's NumPy does not fit
TRAINS = "from transformers.trainer import Trainer; print('imported'); Trainer().train()"


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """Return the packages of the environment ``other``, which has only LIBRARIES."""
    venv.create(tmp_path / "other", symlinks=True)
    (folder,) = tmp_path.glob("other/lib/*/site-packages")
    (folder / "transformers").mkdir()
    for name, text in LIBRARIES.items():
        (folder / name).write_text(text)
    return folder


def run_rank(home: Path, script: str, *command: str, framework: str = "plain") -> str:
    async def case() -> str:
        async with ranked(home, script, command=command, framework=framework) as one:
            (report,) = await one.all_ended()
            assert report.exit_code == 0, one.log(0)
            return one.log(0)

    return asyncio.run(case())


def test_an_interpreter_without_numpy_steps_down_when_it_trains_even_if_pythonpath_is_replaced(tmp_path: Path, site: Path) -> None:
    (site / "hooks.pth").write_text(PATH_LINE)
    before, said, after = run_rank(
        tmp_path, TRAINS, "env", "PYTHONPATH=.", OTHER_VERSION, f"{tmp_path}/other/bin/python", "case.py"
    ).splitlines()
    assert (before, after) == ("imported", "trained")
    assert "Protection: none" in said
    assert "No module named numpy" in said


@pytest.mark.usefixtures("site")
def test_callbacks_can_be_turned_off(tmp_path: Path) -> None:
    assert run_rank(tmp_path, TRAINS, "env", "KEEPSTEP_CALLBACKS=0", f"{tmp_path}/other/bin/python", "case.py") == "imported\ntrained\n"


@pytest.mark.usefixtures("site")
def test_another_interpreter_needs_no_packages(tmp_path: Path) -> None:
    assert run_rank(tmp_path, "import keepstep; print(keepstep.start().rank)", f"{tmp_path}/other/bin/python", "case.py") == "0\n"


def test_a_script_runs_although_the_adapter_cannot_load(tmp_path: Path, site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(site))
    log = run_rank(tmp_path, "import torch; print('trained')", "python", "case.py", framework="pytorch")
    assert "KeepStep cannot count steps" in log
    assert log.endswith("trained\n")


@pytest.mark.usefixtures("site")
def test_a_hook_without_a_callback_needs_no_numpy(tmp_path: Path) -> None:
    log = run_rank(tmp_path, "import torch", "env", OTHER_VERSION, f"{tmp_path}/other/bin/python", "case.py")
    assert "numpy" not in log
