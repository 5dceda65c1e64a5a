"""Faults at each moment of a step that is repeated on purpose never cost the state from before the restart."""

from __future__ import annotations

import pytest

from keepstep.protocol.verification import Verification
from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, until
from workers.policy.model.group_state import VerificationState

pytestmark = pytest.mark.slow


def start_repeat(run: Run, result: Verification) -> tuple[SimGroup, int]:
    """Return the group and its newest step."""
    group = training(run, nodes=2)
    group.repeats_as, newest = result, group.ranks[0].step
    group.rank_fails("kill", run.clock.at)
    until(run, lambda: group.group.generation.number == 1)
    assert group.group.restore.newest_step == newest
    return group, newest


@pytest.mark.parametrize("fault", ["rank", "agent", "coordinator"])
def test_the_state_before_a_differing_resume_is_saved_despite_another_fault(run: Run, fault: str) -> None:
    group, newest = start_repeat(run, Verification.DIFFERS)
    until(run, lambda: group.group.inventory.kept_step)
    group.tasks.running = dict.fromkeys(group.tasks.running, run.clock.at + 3)
    until(run, lambda: group.ranks[0].step > newest)
    assert group.group.step_to_keep == newest
    if fault == "rank":
        group.rank_fails("kill", run.clock.at)
    else:
        (group.agent_dies if fault == "agent" else group.coordinator_dies)(run.clock.at, 2.0)
    until(
        run,
        lambda: group.group.generation.has_progressed and newest in [checkpoint.step for checkpoint in group.group.inventory.checkpoints],
    )
    assert group.group.inventory.kept_step == newest


def test_the_checker_finds_a_state_that_is_released_before_its_verdict(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VerificationState, "is_pending", False)
    with pytest.raises(Violation, match="the newest state stays"):
        start_repeat(run, Verification.EXACT)
