"""Endings and metrics: what counts as success, unsaved steps after a grace period, non-finite metrics, and relaunch events."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import RankPhase, Source
from tests.workers.make import (
    END_REQUEST,
    NOW,
    ended,
    event_reasons,
    group,
    idle,
    observe,
    observe_ranks,
    rank,
    reason_of,
    recovery,
    silent,
    spec,
    status,
)  # fmt: skip
from workers.contract.agent_messages import RestoreOrder
from workers.contract.messages import FailureClass, Origin, Outcome, RankReport
from workers.policy.endings import SUCCESS
from workers.policy.machine import decide_group
from workers.policy.model.observation import GroupObservation
from workers.policy.model.states import Saving, Terminating, Training

TRAINS = group(Training(NOW - 10), has_progressed=True, started_at=NOW - 15)
EXITED_RANKS = (ended(0), ended(1))


@pytest.mark.parametrize(
    ("success_criteria", "steps", "missing", "reason", "message_part"),
    [
        pytest.param({"steps": 40}, (40, 40), None, "Completed", "", id="all steps"),
        pytest.param(
            {"steps": 41}, (40, 41), None, "Incomplete", "rank 0 only reached step 40 of success.steps = 41", id="one rank is a step short"
        ),
        pytest.param({"files": ("out.pt",)}, (40, 40), (None, ("out.pt",)), "LookingForFiles", "", id="a node has not looked"),
        pytest.param({"files": ("out.pt",)}, (40, 40), (("out.pt",), ()), "Completed", "", id="a file on one node"),
        pytest.param(
            {"files": ("out.pt", "b")},
            (40, 40),
            (("out.pt", "b"), ("out.pt",)),
            "Incomplete",
            "success.files not found: out.pt",
            id="a file is missing on all nodes",
        ),
    ],
)
def test_success_may_ask_for_more_than_exit_codes(
    success_criteria: dict[str, Any], steps: tuple[int, int], missing: Any, reason: str, message_part: str
) -> None:
    by_node = missing or (None, None)
    seen = observe(*(status(n, replace(EXITED_RANKS[n], step=steps[n]), missing_files=by_node[n]) for n in (0, 1)))
    decision = decide_group(replace(TRAINS, spec=spec(**success_criteria)), seen, NOW)
    assert reason_of(decision) == reason
    if reason == "Incomplete":
        assert message_part in decision.group.ending.message
        incident = decision.group.history.incidents[-1]
        assert (incident.cause, incident.kind, decision.group.ending.outcome) == ("incomplete", FailureClass.USER, Outcome.FAILED)


def test_a_resumed_rank_that_had_nothing_left_to_do_is_complete() -> None:
    before = replace(TRAINS, spec=spec(steps=40))
    seen = observe_ranks(*(replace(r, step=None, restored=40) for r in EXITED_RANKS))
    assert reason_of(decide_group(before, seen, NOW)) == "Completed"


@pytest.mark.parametrize(("best_step", "success_criteria", "warned"), [(None, {}, True), (40, {}, False), (None, {"files": ("x",)}, False)])
def test_an_end_without_any_progress_causes_a_warning(best_step: int | None, success_criteria: dict[str, Any], warned: bool) -> None:
    before = group(Saving(NOW - 10, SUCCESS), best_step=best_step, reports_steps=best_step is not None, given=spec(**success_criteria))
    after = decide_group(before, idle(), NOW)
    assert after.group.ending.outcome == Outcome.SUCCEEDED
    assert ("Notice" in event_reasons(after)) is warned


@pytest.mark.parametrize("trained", [True, False])
def test_a_job_for_a_trainer_says_if_none_has_trained(trained: bool) -> None:
    before = group(Saving(NOW - 10, SUCCESS), best_step=40, reports_steps=trained, given=replace(spec(files=("x",)), framework="lightning"))
    assert ("StateNotSaved" in event_reasons(decide_group(before, idle(), NOW))) is not trained


NAN = rank(1, nonfinite=(("loss", 38),), nonfinite_since=38)


def test_a_non_finite_metric_is_reported_once_per_generation() -> None:
    first = decide_group(TRAINS, observe_ranks(rank(0, nonfinite=(("loss", 39),)), NAN), NOW)
    assert event_reasons(first).count("NonFinite") == 1
    again = decide_group(first.group, observe_ranks(rank(0), replace(NAN, nonfinite=(("loss", 38), ("norm", 40)))), NOW)
    assert [e.message for e in again.group.event_log.events if e.reason == "NonFinite"] == [
        "metric loss on rank 0 became NaN or infinite at step 39",
        "metric norm on rank 1 became NaN or infinite at step 40",
    ]
    assert again.reason == "Training"


@pytest.mark.parametrize(
    ("seen", "reason"),
    [
        (observe_ranks(rank(0), NAN), "non_finite"),
        (observe_ranks(rank(0), replace(NAN, nonfinite_since=None)), "Training"),
    ],
)
def test_a_job_may_roll_back_on_metrics_that_stay_non_finite(seen: GroupObservation, reason: str) -> None:
    decision = decide_group(replace(TRAINS, spec=spec(stop_on_nan=True)), seen, NOW)
    assert reason_of(decision) == reason
    if reason == "non_finite":
        incident = decision.group.history.incidents[-1]
        assert (incident.cause, incident.kind, incident.blamed_rank) == ("non_finite", FailureClass.UNKNOWN, 1)
        assert "1 has reported NaN or infinite values of loss since step 38" in incident.message


DONE = {"phase": RankPhase.DONE}


@pytest.mark.parametrize(
    ("ranks", "unsaved"),
    [
        pytest.param((ended(0, signaled_by_us=True, **DONE), ended(1, signaled_by_us=True, **DONE)), None, id="both left by themselves"),
        pytest.param(
            (ended(0, signaled_by_us=True, **DONE), rank(1, signaled_by_us=True, phase=RankPhase.EVAL)),
            "rank 1 ended without saving",
            id="one is in an eval",
        ),
        pytest.param(
            (rank(0, signaled_by_us=True), ended(1, -15, signaled_by_us=True)),
            "ranks 0, 1 ended without saving",
            id="one ignores SIGTERM, one dies of it",
        ),
        pytest.param(
            (silent(0, signaled_by_us=True), ended(1, signaled_by_us=True, reports_steps=False)),
            "rank 0 ended by a signal or with an error",
            id="without steps",
        ),
    ],
)
def test_a_grace_period_without_a_save_is_reported(ranks: tuple[RankReport, ...], unsaved: str | None) -> None:
    before = group(Terminating(NOW - 31), end_request=END_REQUEST, reports_steps=ranks[0].reports_steps)
    after = decide_group(before, observe_ranks(*ranks), NOW)
    messages = [e.message for e in after.group.event_log.events if e.reason == "Stopping" and e.rank is not None]
    assert after.group.ending.outcome == Outcome.STOPPED
    assert bool(messages) is (unsaved is not None)
    if unsaved is not None:
        assert messages[0].startswith(f"{unsaved}:")


def test_a_grace_period_without_a_save_names_the_checkpoint_of_an_earlier_attempt() -> None:
    before = group(Terminating(NOW - 31), end_request=END_REQUEST, given=spec(committed_step=30))
    after = decide_group(before, observe_ranks(rank(0), rank(1)), NOW).group
    assert after.event_log.events[-1].message.endswith("the newest checkpoint has step 30")


def test_a_script_without_steps_is_relaunched_not_recovered() -> None:
    before = group(Training(NOW - 10), reports_steps=False, recovery=recovery(last_step=None))
    after = decide_group(before, observe_ranks(silent(0, started_at=NOW - 0.5), silent(1, started_at=NOW - 0.5)), NOW)
    (event,) = [e for e in after.group.event_log.events if e.reason == "Recovered"]
    assert event.message == "Restarted after 500 ms."


@pytest.mark.parametrize(("reached", "warned"), [(None, True), (40, True), (41, False)])
def test_a_job_that_starts_where_another_ended_says_so_if_it_makes_no_step(reached: int | None, warned: bool) -> None:
    given = spec(origin=Origin("job-before", "/storage/job-before/checkpoints/40", 40))
    ranks = (ended(0, step=reached), ended(1, step=reached))
    before = group(Saving(NOW - 10, SUCCESS), given=given, ranks=ranks, restore=RestoreOrder(Source.STORAGE, 40, "/c/40"))
    message = decide_group(before, idle(), NOW).group.ending.message
    assert ("it started from step 40 and made no new step" in message) is warned
