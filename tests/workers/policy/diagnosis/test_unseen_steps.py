"""Steps that no agent reported come from the metric history."""

from __future__ import annotations

from dataclasses import replace

import pytest

from workers.contract.messages import FailureClass, FollowUp, Incident, LastStep
from workers.policy.diagnosis.incidents import correct_outage


@pytest.mark.parametrize("attempt", [1, 2])
def test_a_restart_that_the_server_missed_counts_no_step_twice(attempt: int) -> None:
    lost = Incident("job", 1, 0, 10.0, "node_lost", FailureClass.INFRASTRUCTURE, "", FollowUp.REPLACE, resumed_step=0)
    first = replace(lost, last_step=12, lost_steps=12)
    second = replace(lost, attempt=attempt, generation=1, last_step=0, lost_steps=0, at_least=True)
    for _report in range(2):
        (second,) = correct_outage([first, second], LastStep(attempt, 1, 13, at=20.0, seconds=1.0), not_before=0.0)
        assert second.lost_steps == 1


@pytest.mark.parametrize("generation", [0, 2], ids=["the coordinator has lost its state", "in order"])
def test_an_outage_counts_once_whatever_its_generations(generation: int) -> None:
    first = Incident("job-x", 1, 1, 10.0, "agent_lost", FailureClass.INFRASTRUCTURE, "", FollowUp.RESTART)
    first = replace(first, last_step=12, resumed_step=0, lost_steps=12)
    second = replace(first, generation=generation, last_step=0, lost_steps=0, at_least=True)
    (second,) = correct_outage([first, second], LastStep(1, 2, 13, at=20.0, seconds=1.0), not_before=0.0)
    assert second.lost_steps == 1
