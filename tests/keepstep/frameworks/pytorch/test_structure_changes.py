"""Scripts that change their parts during training: what a restart needs from them, what it restores, and what it warns about."""

from pathlib import Path

import numpy as np
import pytest
import torch

from keepstep.protocol.notes import read_notes
from keepstep.protocol.reasons import EventReason
from tests.keepstep.frameworks.exact_resume import assert_exact_resume
from tests.keepstep.frameworks.torch_runs import torch_run
from tests.keepstep.local_runs import plain_run, resumed_run
from tests.keepstep.warm import WarmLauncher


@pytest.mark.exhaustive
def test_a_script_that_asks_for_the_step_resumes_in_every_stage(warm: WarmLauncher, shm: Path) -> None:
    kills = {3: 3, 4: 4, 5: 5, 7: 7, 9: 9}
    straight = assert_exact_resume(warm, shm, 2, 10, "train_stages.py STEPS asks", kills)
    assert "trains=['0.weight', '0.bias', '2.weight', '2.bias']" in next(rest for key, rest in straight[0].items() if "weights=" in key)
    reasons = {reason for _, reason, _ in read_notes(shm, ()).values()}
    assert reasons == {EventReason.STATE_CHANGED}


@pytest.mark.slow
def test_a_script_that_ignores_the_step_is_warned_at_once(warm: WarmLauncher, shm: Path) -> None:
    warm.run(shm, 1, "train_stages.py 8 forgets", [0])
    ((_, _, changed),) = read_notes(shm, ()).values()
    assert "model gained 0.scale; optimizer gained parameter group 1. A restart from step 5 or later will fail unless" in changed
    warm.run(shm, 1, "train_stages.py 8 forgets", [1], {"step": 8, "source": "memory", "staged": None})
    assert "create them before run.restore as they were at step `run.steps`" in warm.text(0)


def test_what_the_script_freezes_before_restore_counts(shm: Path) -> None:
    """Another script that starts from this state may freeze other layers."""
    run, model = torch_run(shm), torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
    run.restore(model=model)
    run.step()
    model[0].requires_grad_(False)
    run.step()
    for step, trains in ((2, [False, False]), (1, [True, False])):
        model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1).requires_grad_(False))
        torch_run(shm, step).restore(model=model)
        assert [layer.weight.requires_grad for layer in model] == trains


def test_an_unregistered_optimizer_is_reported_once(shm: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run, model = torch_run(shm), torch.nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    run.restore(model=model, scheduler=torch.optim.lr_scheduler.ConstantLR(optimizer))
    for _ in range(3):
        model(torch.ones(1)).backward()
        optimizer.step()
        run.step()
    assert capsys.readouterr().err.count("optimizer (Adam) changes") == 1


def test_the_step_is_known_before_restore_and_counts_from_zero_without_it(shm: Path) -> None:
    first = plain_run(shm)
    assert first.steps == 0
    first.restore(state=np.zeros(1))
    first.step(), first.step()
    without, again = resumed_run(shm, 2), resumed_run(shm, 2)
    assert without.steps == again.steps == 2
    without.step()
    assert without.steps == 1
    assert again.restore(state=None).step == again.steps == 2


@pytest.mark.parametrize(
    ("restored", "loop", "warned"), [(7, "range(1)", True), (7, "range(run.steps, 8)", False), (None, "range(1)", False)]
)
@pytest.mark.usefixtures("named_stage")
def test_a_loop_that_ignores_the_restored_step_is_reported_after_a_restart(
    shm: Path, tmp_path: Path, restored: int | None, loop: str, warned: bool
) -> None:
    script = tmp_path / "train.py"
    script.write_text(f"for epoch in {loop}:\n    run.step()\n")
    run, model = torch_run(shm), torch.nn.Linear(1, 1)
    run.restore(model=model)
    for _ in range(7):
        run.step()
    again = torch_run(shm, restored)
    again.restore(model=model)
    exec(compile(script.read_text(), str(script), "exec"), {"run": again})
    found = [text for _, reason, text in read_notes(shm, ()).values() if reason is EventReason.LOOP_STARTS_OVER]
    assert bool(found) is warned
    assert not warned or found[0].startswith("Training resumed after step 7, but the loop at train.py:1 always runs its full number")
