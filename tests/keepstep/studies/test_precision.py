"""Mixed precision resumes exactly, a trial can turn it off, and two curves get the right verdict."""

import json
import subprocess
import sys
from collections.abc import Callable
from math import inf, nan
from pathlib import Path

import pytest

from keepstep.studies.precision import compare_curves
from keepstep.studies.study import NoAnswerError
from tests.keepstep.frameworks.exact_resume import assert_exact_resume
from tests.keepstep.group import CLEAN_ENV
from tests.keepstep.studies.made_trials import Figures, run_study
from tests.keepstep.warm import WarmLauncher

FALLING_LOSS = {step: 4 * 0.9**step for step in range(1, 102)}


def trial_env(fp32: bool, seed: int = 0) -> dict[str, str]:
    return {"KEEPSTEP_TRIAL": json.dumps({"last_step": 3, "seed": seed, "fp32": fp32})}


@pytest.mark.exhaustive
def test_autocast_with_a_scaler_resumes_exactly(warm: WarmLauncher, shm: Path) -> None:
    straight, _ = assert_exact_resume(warm, shm, 2, 14, "train_mixed.py STEPS float16", {1: 1, 6: 6, 7: 7})
    scales = [float(straight[f"step={step}"].split()[-1]) for step in range(1, 15)]
    assert scales[0] < 2**20, "the first kill must follow a skipped step"
    assert scales[6:] != sorted(scales[6:], reverse=True), "the scale must grow after the last kill"


@pytest.mark.exhaustive
def test_a_trial_is_short_seeded_and_can_force_fp32(warm: WarmLauncher) -> None:
    mixed, again, other, full = (
        warm.run(None, 1, "train_mixed.py 100 bfloat16", [0], **each)[0]
        for each in (trial_env(False), trial_env(False), trial_env(False, 1), trial_env(True))
    )
    assert list(mixed) == ["step=1", "step=2", "step=3"]
    assert mixed == again != other
    assert [output["step=3"].split()[1] for output in (mixed, full)] == ["torch.bfloat16", "torch.float32"]
    assert "force_fp32" not in warm.text(0)


@pytest.mark.slow
@pytest.mark.parametrize(("script", "warns"), [("run.step()", True), ("assert run.force_fp32; run.step()", False)])
def test_a_script_without_autocast_must_read_force_fp32(script: str, warns: bool) -> None:
    command = [sys.executable, "-c", f"import keepstep; run = keepstep.start('plain'); {script}"]
    assert (b"same precision" in subprocess.run(command, env=CLEAN_ENV | trial_env(True), capture_output=True, check=True).stderr) == warns


@pytest.mark.slow
def test_a_callback_keeps_the_seed_of_the_script() -> None:
    script = "import random, keepstep.run.start as s; old = random.getstate(); s.current_or_start('plain'); assert old == random.getstate()"
    subprocess.run([sys.executable, "-c", script], env=CLEAN_ENV | trial_env(False), check=True)


KERAS = """
import keras, tf_keras, keepstep, numpy
from keepstep.frameworks.trials import find_fp32_problem
keras.mixed_precision.set_global_policy("mixed_float16")
early = keras.layers.Dense(2)
keepstep.start()
assert "early still uses float16" in find_fp32_problem({"early": early})
assert find_fp32_problem({"late": keras.layers.Dense(2)}) is None
tf_keras.mixed_precision.set_global_policy("mixed_float16")
for library in (keras, tf_keras):
    for dtype in (None, "mixed_bfloat16"):
        assert library.layers.Dense(2, dtype=dtype)(numpy.ones((1, 2))).dtype == "float32"
full, half = (keras.random.dropout(keras.ops.ones(99, dtype), 0.5, seed=1) for dtype in ("float32", "bfloat16"))
assert half.dtype == "bfloat16" and (full.numpy() == half.numpy()).all()
"""
COMPILED = """
import torch, keepstep
from keepstep.frameworks.trials import find_fp32_problem
keepstep.start()
@torch.compile(backend="aot_eager", fullgraph=True)
def square(x):
    with torch.autocast("cpu"):
        return x @ x
assert square(torch.ones(2, 2)).dtype == torch.float32
assert find_fp32_problem({"model": torch.nn.Linear(2, 2)}) is None
assert "model still uses torch.bfloat16" in find_fp32_problem({"model": torch.nn.Linear(2, 2).bfloat16()})
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(("script", "launcher"), [(KERAS, "warm_tensorflow"), (COMPILED, "warm")], ids=["keras", "compiled"])
def test_fp32_can_be_forced(request: pytest.FixtureRequest, script: str, launcher: str, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(script)
    request.getfixturevalue(launcher).alone(str(tmp_path / "train.py"), tmp_path, **trial_env(True))


@pytest.mark.parametrize(
    ("change", "verdict", "parts_at", "words"),
    [
        (lambda step, loss: loss * 1.01, "agree", None, "within 2 % up to step 101. The largest difference is 1.00 %"),
        (lambda step, loss: loss + 0.001, "agree", None, "agree"),  # ten times the last loss, which is almost zero
        (lambda step, loss: loss + 0.03 * (-1) ** step, "agree", None, "agree"),
        (lambda step, loss: FALLING_LOSS[min(step, 20)], "differ", 21, "at steps 21 to 30. They end"),
        (lambda step, loss: loss + (step == 35), "differ", 31, "agree again after step 40"),
        (lambda step, loss: loss if step < 47 else nan, "differ", 41, "NaN or infinite at step 47"),
        (lambda step, loss: inf * (-1) ** step, "differ", 1, "NaN or infinite at step 1."),
    ],
)
def test_two_curves_agree_or_differ_from_a_step_on(
    change: Callable[[int, float], float], verdict: str, parts_at: int | None, words: str
) -> None:
    result = compare_curves(FALLING_LOSS, {step: change(step, loss) for step, loss in FALLING_LOSS.items()}, 0.02)
    assert (result.verdict, result.data["parts_at"]) == (verdict, parts_at)
    assert words in result.message


@pytest.mark.parametrize(
    ("fp32", "mixed", "words"),
    [({1: nan}, {1: 1.0}, "Even the fp32"), ({1: 1.0}, {2: 1.0}, "different steps"), (FALLING_LOSS, FALLING_LOSS, "identical")],
)
def test_curves_that_prove_nothing_get_no_verdict(fp32: dict[int, float], mixed: dict[int, float], words: str) -> None:
    with pytest.raises(NoAnswerError, match=words):
        compare_curves(fp32, mixed, 0.02)


def test_a_trial_need_not_finish_the_job() -> None:
    job = {"restart": {"stop_on_nan": True}, "resources": {"nodes": 4, "min_nodes": 2}}
    _, (spec, _) = run_study("precision", lambda spec: Figures(learns=1 + spec["trial"]["fp32"]), job=job)
    assert spec["success"]["steps"] is None
    assert spec["restart"]["stop_on_nan"] is False
    assert (spec["resources"]["nodes"], spec["resources"]["min_nodes"]) == (4, None)
