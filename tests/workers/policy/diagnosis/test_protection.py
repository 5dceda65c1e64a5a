"""A job's level of protection, its demand for one, and restarts that begin the training again."""

import math
from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.reasons import Reason
from keepstep.protocol.report import NEVER_RESTORES, ProtectionLevel, ProtectionReport
from tests.workers.make import (
    GENERATION,
    NOW,
    change_group,
    group,
    observe,
    observe_ranks,
    rank,
    recovery,
    silent,
    spec,
    stacks,
    status,
)
from workers.contract.group_spec import ResumePolicy
from workers.contract.messages import Bucket, RankReport
from workers.contract.protection import ProtectionState
from workers.policy.diagnosis.protection import DECLARED, SNAPSHOTS, UNSEEN
from workers.policy.diagnosis.rank_progress import measure_silence
from workers.policy.machine import decide_group
from workers.policy.model.group import Group, new_group
from workers.policy.model.states import State, Stopping, Training

FALLBACK = ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, "The trainer resumes by itself")
RESUME = {"resume": ResumePolicy("last.pt", ("--resume",))}


def both_ranks(**fields: Any) -> list[RankReport]:
    return [silent(number, **fields) for number in range(2)]


def counted_ranks(**fields: Any) -> list[RankReport]:
    return both_ranks(**{"counted": True, "step": 5, "step_at": NOW - 1, "first_step_at": NOW - 5, "new_step_at": NOW - 5} | fields)


def decide(before: Group, ranks: list[RankReport]) -> Group:
    return decide_group(before, observe_ranks(*ranks), NOW).group


def new_job(**fields: Any) -> Group:
    return change_group(
        new_group(spec(**fields), NOW - 30), state=Training(NOW - 30), generation=GENERATION, incarnations={0: "i0", 1: "i1"}
    )


def started_over_warnings(after: Group) -> list[str]:
    return [event.message for event in after.event_log.events if event.reason == "StartedOver"]


@pytest.mark.parametrize(
    ("ranks", "fields", "report"),
    [
        pytest.param(both_ranks(), {}, None, id="the script is still loading"),
        pytest.param([rank(0, restored=0), silent(1)], {}, None, id="one rank has restored"),
        pytest.param([rank(0, restored=0), rank(1, restored=0)], RESUME, SNAPSHOTS, id="all ranks have restored"),
        pytest.param([rank(0, restored=0), silent(1, protection=FALLBACK)], {}, FALLBACK, id="the lowest wins"),
        pytest.param(both_ranks(reports_steps=True, step=1), {}, NEVER_RESTORES, id="only run.step"),
        pytest.param(counted_ranks(), {}, NEVER_RESTORES, id="counted steps"),
        pytest.param(counted_ranks(), RESUME, DECLARED, id="restart.resume"),
        pytest.param(both_ranks(started_at=NOW - 31), {}, UNSEEN, id="no step in sight"),
        pytest.param(both_ranks(started_at=NOW - 31, reports_steps=True), {}, None, id="it loads after keepstep.start"),
        pytest.param(both_ranks(exit_code=0, ended_at=NOW), {}, UNSEEN, id="a short job"),
    ],
)
def test_the_ranks_show_the_level_of_protection(ranks: list[RankReport], fields: dict[str, Any], report: ProtectionReport | None) -> None:
    assert decide(new_job(**fields), ranks).protection.report == report


def test_the_level_stays_during_a_slow_restart() -> None:
    assert decide(new_job(prior_protection=ProtectionState(FALLBACK)), both_ranks(started_at=NOW - 99)).protection.report == FALLBACK


@pytest.mark.parametrize(
    ("demanded", "ranks", "is_refused"),
    [
        ("snapshots", both_ranks(protection=FALLBACK), True),
        ("own_checkpoints", both_ranks(protection=FALLBACK), False),
        ("own_checkpoints", both_ranks(started_at=NOW - 99), False),
        ("own_checkpoints", both_ranks(started_at=NOW - 601), True),
        ("own_checkpoints", both_ranks(exit_code=0, ended_at=NOW), True),
    ],
)
def test_too_little_protection_ends_the_job_without_retries(demanded: str, ranks: list[RankReport], is_refused: bool) -> None:
    after = decide(new_job(min_protection=demanded, max_user_errors=5), ranks)
    assert (after.ending.reason if after.ending else "", after.history.failures) == (Reason.USER_ERROR if is_refused else "", ())


@pytest.mark.parametrize(
    ("fields", "ranks", "count"),
    [
        pytest.param({}, counted_ranks(), 0, id="the first start"),
        pytest.param({"prior_counted_step": 40}, counted_ranks(), 1, id="no protection"),
        pytest.param({"prior_counted_step": 40}, counted_ranks(loaded_step=4), 0, id="no protection, but a loaded optimizer"),
        pytest.param({"prior_counted_step": 40} | RESUME, counted_ranks(loaded_step=0), 1, id="its own checkpoints, but a new optimizer"),
        pytest.param({"prior_counted_step": 40} | RESUME, counted_ranks(), 0, id="an optimizer without a count"),
        pytest.param(RESUME, both_ranks(started_at=NOW - 31), 0, id="no steps"),
        pytest.param({"prior_best_step": 40}, [rank(n, restored=0, step=1) for n in range(2)], 1, id="nothing restored"),
        pytest.param({"prior_best_step": 40}, [rank(n, restored=30) for n in range(2)], 0, id="restored"),
    ],
)
def test_a_job_that_starts_over_gets_one_warning(fields: dict[str, Any], ranks: list[RankReport], count: int) -> None:
    assert len(started_over_warnings(decide(decide(new_job(**fields), ranks), ranks))) == count


def test_a_loaded_optimizer_does_not_raise_the_level() -> None:
    assert decide(new_job(prior_counted_step=40), counted_ranks(loaded_step=4)).protection.report == NEVER_RESTORES


LATER_STAGE = {"restored": 40, "protection": NEVER_RESTORES}


@pytest.mark.parametrize("fields", [LATER_STAGE, {"has_updates": True}], ids=["restored", "skipped"])
def test_a_restart_into_a_later_stage_ends_its_recovery(fields: dict[str, Any]) -> None:
    job = new_job(prior_best_step=40, prior_protection=ProtectionState(NEVER_RESTORES, has_stepped_down=True))
    assert decide(replace(job, recovery=recovery()), both_ranks(**fields)).recovery is None


def test_the_time_of_a_later_stage_is_unmeasured() -> None:
    job = decide(new_job(prior_best_step=40), both_ranks(**LATER_STAGE))
    job = decide_group(job, observe_ranks(*both_ranks(**LATER_STAGE)), NOW + 9).group
    assert job.time_account.seconds[Bucket.UNMEASURED] == 9


def test_the_loss_of_a_later_stage_is_a_lower_bound() -> None:
    ranks = [silent(0, **LATER_STAGE), silent(1, signal=9, ended_at=NOW, **LATER_STAGE)]
    assert decide(new_job(prior_best_step=40), ranks).history.incidents[0].at_least


@pytest.mark.parametrize(
    ("earlier", "state"),
    [
        pytest.param([rank(n, restored=0, is_unasked=True) for n in range(2)], Training, id="a trainer"),
        pytest.param(counted_ranks(), Training, id="a plain loop"),
        pytest.param([rank(n, restored=0) for n in range(2)], Stopping, id="a script that calls KeepStep"),
    ],
)
def test_a_slow_load_after_a_restart_is_a_hang_only_if_the_script_calls_keepstep(earlier: list[RankReport], state: type[State]) -> None:
    job = decide(new_job(), earlier).with_generation(has_progressed=False, stacks_asked_at=NOW - 1)

    def load(seconds: float) -> tuple[type[State], bool]:
        loading = [
            status(n, silent(n), seconds_since_report={n: seconds}, stacks=(stacks(n, "load (train.py:3)"),), stacks_asked_at=NOW - 1)
            for n in range(2)
        ]
        after = decide_group(job, observe(*loading), NOW).group
        return type(after.state), bool(after.event_log.pauses)

    goes_on = state is Training
    assert load(9000.0) == (state, goes_on)  # it may be stuck, so the user must hear of it
    assert load(job.spec.timeouts.start_s - 10) == (Training, not goes_on)


def test_a_trainer_that_steps_down_after_each_start_keeps_its_count() -> None:
    joined = both_ranks(reports_steps=True)
    trains = decide(decide(new_job(), joined), counted_ranks(protection=FALLBACK, loaded_step=0))
    assert (trains.progress.counted_step, decide(trains, joined).progress.counted_step) == (5, 5)
    assert decide(trains, [rank(n, restored=0) for n in range(2)]).progress.reports_steps


@pytest.mark.parametrize(
    "earlier",
    [
        pytest.param({}, id="only its launch was seen"),
        pytest.param({"reports_steps": True}, id="its keepstep.start was seen"),
        pytest.param({"reports_steps": True, "restored": 0}, id="its restore was seen"),
        pytest.param({"reports_steps": True, "restored": 0, "step": 1}, id="one of its steps was seen"),
    ],
)
def test_a_stage_with_snapshots_may_end_between_two_reports(earlier: dict[str, Any]) -> None:
    later = {"restored": 0, "step": 3, "protection": FALLBACK}
    job = decide(decide(new_job(), both_ranks(**earlier)), both_ranks(**later))
    assert job.may_hold_state
    (incident,) = decide(job, [silent(0, **later), silent(1, signal=9, ended_at=NOW, **later)]).history.incidents
    assert incident.last_step == 3


def test_a_later_stage_without_snapshots_has_no_deadline_for_steps() -> None:
    ranks = [rank(n, restored=30, reports_steps=False, protection=FALLBACK) for n in range(2)]
    after = decide(group(Training(NOW - 10)), ranks)
    assert (measure_silence(after, observe_ranks(*ranks), after.ranks, NOW).limit_s, after.may_hold_state) == (math.inf, True)


@pytest.mark.parametrize(("hang_s", "limit"), [("auto", math.inf), (7.0, 7.0)])
def test_only_the_users_limit_applies_to_the_work_after_a_trainer(hang_s: float | str, limit: float) -> None:
    ranks = [rank(n, has_left_trainer=True) for n in range(2)]
    after = decide(group(Training(NOW - 10), given=spec(hang_s=hang_s)), ranks)
    assert measure_silence(after, observe_ranks(*ranks), after.ranks, NOW).limit_s == limit


def test_the_limit_for_silence_applies_after_a_trainer() -> None:
    ranks = [rank(n, has_left_trainer=True) for n in range(2)]
    after = decide(group(Training(NOW - 10), given=spec(hang_s="auto", silence_s=5.0)), ranks)
    seen = observe_ranks(*ranks)
    agents = tuple(replace(agent, status=replace(agent.status, seconds_since_activity={0: 6.0, 1: 6.0})) for agent in seen.agents)
    assert measure_silence(after, replace(seen, agents=agents), after.ranks, NOW).is_over_limit
