"""Neither a script's names nor its folder decide how it resumes, and KeepStep leaves its variables alone."""

import contextlib
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from keepstep.common.script_loops import find_step_loops
from keepstep.common.user_code import UserFrame, is_user_file
from keepstep.data import Batches
from keepstep.protocol.notes import read_notes
from tests.keepstep.local_runs import newest_step, plain_run, resumed_run

ANNEALING_SCRIPT = """
import numpy as np
from keepstep.data import Batches

class Temperature:
    def __init__(self):
        self.degrees = 9.0
    def log(self):
        self.degrees /= 3
    def state_dict(self):
        return {{"value": self.degrees}}
    def load_state_dict(self, state):
        self.degrees = state["value"]

temperature = Temperature()
job, rows, total = RUN, Batches(8, 2), np.zeros(2)
job.restore(rows=rows, total=total, temperature=temperature)
endless = rows.forever()
while rows.epoch < 3:
    for batch in {batches}:
        total += temperature.degrees * batch
        job.step()
        if job.steps == LAST:
            raise SystemExit
    temperature.log()
print(total.sum())
"""


def execute(script: Path, run: Any, last: int = 0, name: str = "__main__") -> None:
    with contextlib.suppress(SystemExit):
        runpy.run_path(str(script), {"RUN": run, "LAST": last}, name)


@pytest.mark.parametrize("batches", ["rows", "(next(endless) for _ in range(job.steps % 4, 4))"])
def test_work_between_epochs_is_repeated(shm: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], batches: str) -> None:
    script = tmp_path / "train.py"
    script.write_text(ANNEALING_SCRIPT.format(batches=batches))
    execute(script, plain_run(shm), last=4)
    execute(script, resumed_run(shm, newest_step(shm)))
    assert float(capsys.readouterr().out) == 28 * (9 + 3 + 1)
    assert not read_notes(shm, ())


def test_the_whole_package_that_restores_is_user_code(tmp_path: Path) -> None:
    script = tmp_path / "site-packages/vision/training/loop.py"
    script.parent.mkdir(parents=True)
    script.write_text("RUN.restore()")
    files = [str(tmp_path / "site-packages" / name) for name in ("vision/models.py", "vision_tools/models.py")]
    assert list(map(is_user_file, files)) == [False, False]
    execute(script, plain_run(None), name="vision.training.loop")
    assert list(map(is_user_file, files)) == [True, False]


def test_the_result_of_locals_stays_as_it_was(shm: Path) -> None:
    def train(width: int) -> dict[str, Any]:
        settings = locals()
        settings.pop("shm")
        for width in (1, 2):
            run = plain_run(shm)
            run.restore(weights=np.zeros(width))
            run.step()
            run.step()
        return settings

    assert train(64) == {"width": 64}


def test_variables_that_a_helper_has_taken_are_not_removed(shm: Path) -> None:
    taken = (lambda: sys._getframe(1).f_locals)()
    run = plain_run(shm)
    run.restore()
    run.step()
    assert taken["shm"] == shm


def read_loops(folder: Path, source: str) -> list[Any]:
    (script := folder / "train.py").write_text(source)
    line = next(number for number, text in enumerate(source.splitlines(), 1) if "job.step()" in text)
    parts = {"rows": Batches(4, 2), "decay": SimpleNamespace()}
    variables = parts | {"job": plain_run(None), "args": SimpleNamespace(steps=3), "self": SimpleNamespace(**parts), "left": 2}
    return find_step_loops([UserFrame(str(script), line, variables, {})], parts.values(), ())


@pytest.mark.parametrize(
    ("after", "is_work"),
    [
        ("decay.update()", True),
        ("if due: self.decay.rate /= 2", True),
        ("with job.phase('eval'): evaluate()", True),
        ("print(job.steps, decay.get_last_lr())", False),
        ("show(decay); bar.update(); shown += 1", False),
    ],
)
def test_what_counts_as_work_after_a_step(tmp_path: Path, after: str, is_work: bool) -> None:
    (loop,) = read_loops(tmp_path, f"for batch in rows:\n job.step()\n {after}\ndecay.save()")
    assert loop.work == ("train.py:3" if is_work else None)


@pytest.mark.parametrize(
    ("source", "is_fixed"),
    [
        ("for e in range(3):\n for batch in rows:\n  job.step()", True),
        ("for e in tqdm(range(1, args.steps)):\n job.step()\n print(job.steps)", True),
        ("for e in range(3 * len(rows)):\n job.step()\n if job.should_stop: break", True),
        ("for e in range(loader.passes, 4):\n job.step()", False),
        ("for e in range(4 - rows.passes):\n job.step()", False),
        ("found = job.restore()\nrest = 9 - found.done\nfor e in range(rest):\n job.step()", False),
        ("def train(left):\n for e in range(left):\n  job.step()", False),
        ("for e in range(3):\n if e < rows.epoch: continue\n job.step()", False),
        ("for e in range(3):\n job.step()\n if job.steps >= 100: break", False),
        ("for e in range(2):\n while job.steps < ends[e]:\n  job.step()", False),
        ("for batch in stream:\n job.step()", False),
    ],
)
def test_which_loops_a_restart_repeats_in_full(tmp_path: Path, source: str, is_fixed: bool) -> None:
    assert read_loops(tmp_path, source)[-1].is_fixed is is_fixed
