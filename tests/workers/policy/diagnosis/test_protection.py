"""A job's level of protection, its demand for one, and restarts that begin the training again."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.protection import LATER_LOOP, NEVER_RESTORES, FirstUpdate, ProtectionLevel, ProtectionReport
from keepstep.reasons import Reason
from tests.workers.make import GENERATION, NOW, change_group, group, look, rank, ranks_seen, recovery, silent, spec, stacks, status
from workers.contract.group_spec import ResumePolicy
from workers.contract.messages import RankReport
from workers.contract.protection import CountedUpdates, ProtectionState, StartHistory, StartKind
from workers.contract.timesheet import Bucket
from workers.policy.diagnosis.protection import DECLARED, PROVEN, SNAPSHOTS, UNSEEN
from workers.policy.diagnosis.rank_progress import measure_silence
from workers.policy.model.group import CoordinatorState, Group, new_group
from workers.policy.restart import decide_group

FALLBACK = ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, "The trainer resumes by itself")
RESUME = {"resume": ResumePolicy("last.pt", ("--resume",))}
FIRST = FirstUpdate(("all", "constant"), False)
OTHER = FirstUpdate(("other",), False)


def both(**fields: Any) -> list[RankReport]:
    return [silent(number, **fields) for number in range(2)]


def counted(**fields: Any) -> list[RankReport]:
    return both(**{"counted": True, "step": 5, "step_at": NOW - 1, "first_step_at": NOW - 5, "new_step_at": NOW - 5} | fields)


def decide(before: Group, ranks: list[RankReport]) -> Group:
    return decide_group(before, ranks_seen(*ranks), NOW).group


def new_job(**fields: Any) -> Group:
    return change_group(
        new_group(spec(**fields), NOW - 30), stage=CoordinatorState.TRAINING, generation=GENERATION, incarnations={0: "i0", 1: "i1"}
    )


def restarted(**fields: Any) -> Group:
    """Return a new attempt of a job that had reached step 40."""
    state = ProtectionState(NEVER_RESTORES, starts=StartHistory(GENERATION - 1, StartKind.FIRST, None, FIRST))
    return new_job(prior_protection=state, prior_counted_step=40, **fields)


def warnings(after: Group) -> list[str]:
    return [event.message for event in after.event_log.events if event.reason == "StartedOver"]


@pytest.mark.parametrize(
    ("ranks", "fields", "report"),
    [
        pytest.param(both(), {}, None, id="it loads"),
        pytest.param([rank(0, restored=0), silent(1)], {}, None, id="one rank has restored"),
        pytest.param([rank(0, restored=0), rank(1, restored=0)], RESUME, SNAPSHOTS, id="all have"),
        pytest.param([rank(0, restored=0), silent(1, protection=FALLBACK)], {}, FALLBACK, id="the lowest wins"),
        pytest.param(both(reports_steps=True, step=1), {}, NEVER_RESTORES, id="only run.step"),
        pytest.param(counted(), {}, NEVER_RESTORES, id="counted steps"),
        pytest.param(counted(), RESUME, DECLARED, id="restart.resume"),
        pytest.param(both(started_at=NOW - 31), {}, UNSEEN, id="no step in sight"),
        pytest.param(both(started_at=NOW - 31, reports_steps=True), {}, None, id="it loads after keepstep.start"),
        pytest.param(both(exit_code=0, ended_at=NOW), {}, UNSEEN, id="a short job"),
    ],
)
def test_the_level(ranks: list[RankReport], fields: dict[str, Any], report: ProtectionReport | None) -> None:
    assert decide(new_job(**fields), ranks).protection.report == report


def test_the_level_stays_during_a_slow_restart() -> None:
    assert decide(new_job(prior_protection=ProtectionState(FALLBACK)), both(started_at=NOW - 99)).protection.report == FALLBACK


@pytest.mark.parametrize(
    ("demanded", "ranks", "is_refused"),
    [
        ("snapshots", both(protection=FALLBACK), True),
        ("own_checkpoints", both(protection=FALLBACK), False),
        ("own_checkpoints", both(started_at=NOW - 99), False),
        ("own_checkpoints", both(started_at=NOW - 601), True),
        ("own_checkpoints", both(exit_code=0, ended_at=NOW), True),
    ],
)
def test_too_little_protection_ends_the_job_without_retries(demanded: str, ranks: list[RankReport], is_refused: bool) -> None:
    after = decide(new_job(min_protection=demanded, max_user_errors=5), ranks)
    assert (after.result.reason, after.history.failures) == (Reason.PROTECTION_TOO_LOW if is_refused else "", ())


@pytest.mark.parametrize(
    ("loaded", "update", "words", "lost", "report"),
    [
        pytest.param(0, FIRST, "so the job lost 40 steps", 40, NEVER_RESTORES, id="the same weights"),
        pytest.param(None, FIRST, "so the job lost 40 steps", 40, NEVER_RESTORES, id="the same with SGD"),
        pytest.param(0, FirstUpdate(("other", "constant"), False), "so the job lost 40 steps", 40, NEVER_RESTORES, id="the same norms"),
        pytest.param(0, OTHER, "Unless the script has loaded its weights", None, NEVER_RESTORES, id="other weights"),
        pytest.param(None, OTHER, "may have started over", None, NEVER_RESTORES, id="other weights with SGD"),
        pytest.param(None, FirstUpdate((), True), None, None, PROVEN, id="SGD has its momentum"),
        pytest.param(4, OTHER, None, 36, PROVEN, id="its own checkpoint"),
    ],
)
def test_only_proof_books_steps_as_lost(
    loaded: int | None, update: FirstUpdate, words: str | None, lost: int | None, report: ProtectionReport
) -> None:
    ranks = counted(loaded_step=loaded, first_update=update, step=9)
    after = decide(decide(replace(restarted(), recovery=recovery(NOW - 21, NOW - 21, NOW - 21)), ranks), ranks)
    assert [words in text for text in warnings(after)] == ([True] if words else [])
    assert (after.history.incidents[0].lost_steps, after.protection.report) == (lost, report)
    assert (Bucket.REPEATED_STEPS in after.time_account.seconds) == (lost is not None)


def test_starting_over_needs_no_incident_to_be_noticed() -> None:
    assert "lost 40 steps. Check that the script saves" in warnings(decide(restarted(**RESUME), counted(first_update=FIRST)))[0]
    assert "may have started over" in warnings(decide(new_job(), both(started_at=NOW - 31)))[0]
    assert "lost 40 steps" in warnings(decide(new_job(prior_best_step=40), [rank(n, restored=0, step=1) for n in range(2)]))[0]


@pytest.mark.parametrize(
    ("before", "ranks", "is_in_doubt"),
    [
        pytest.param(restarted(**RESUME), counted(first_update=OTHER), True, id="SGD without a seed"),
        pytest.param(new_job(**RESUME), both(started_at=NOW - 31), True, id="no steps"),
        pytest.param(new_job(), both(started_at=NOW - 31, protection=FALLBACK), False, id="the rank checks its backups"),
    ],
)
def test_own_checkpoints_do_not_prove_a_resume(before: Group, ranks: list[RankReport], is_in_doubt: bool) -> None:
    assert ["cannot tell" in text for text in warnings(decide(before, ranks))] == [True] * is_in_doubt


@pytest.mark.parametrize("had_switched", [True, False])
def test_a_resumed_optimizer_proves_nothing_about_the_next_one(had_switched: bool) -> None:
    job = new_job().with_generation(number=GENERATION - 1)
    job = decide(job, counted(generation=GENERATION - 1, first_update=None if had_switched else FIRST))
    job = decide(job.with_generation(number=GENERATION), counted(loaded_step=4, first_update=OTHER))
    assert not warnings(job)
    assert len(warnings(decide(decide(job, counted()), counted()))) == had_switched


@pytest.mark.parametrize("first_stage", [{"restored": 40, "protection": NEVER_RESTORES}, {}], ids=["restored", "skipped"])
@pytest.mark.parametrize(
    ("loaded", "update", "words", "lost", "repeated_s"),
    [(None, FIRST, "lost 7 steps", 7, 6), (None, OTHER, "cannot tell", None, 0), (4, OTHER, None, 3, 2)],
)
def test_a_later_stage_has_its_own_start(
    first_stage: dict[str, Any], loaded: int | None, update: FirstUpdate, words: str | None, lost: int | None, repeated_s: float
) -> None:
    job = new_job(prior_best_step=40).with_generation(number=GENERATION - 1)
    before = {"updates": CountedUpdates(7, None, NOW - 28, NOW - 22), "first_update": FIRST, "started_at": NOW - 29}
    job = decide(job, both(generation=GENERATION - 1, restored=40, protection=NEVER_RESTORES, **before))
    failure = recovery(NOW - 21, NOW - 21, NOW - 21)
    failure = replace(failure, incident=replace(failure.incident, generation=GENERATION - 1, lost_steps=0))
    job = decide(change_group(job, generation=GENERATION, has_progressed=False, recovery=failure), both(**first_stage))
    ranks = both(updates=CountedUpdates((loaded or 0) + 11, loaded, NOW - 11, NOW - 1), first_update=update, **first_stage)
    job = decide(decide(job, ranks), ranks)
    assert [words in text for text in warnings(job)] == ([True] if words else [])
    assert (job.history.incidents[0].lost_steps, job.progress.best_step) == (lost, 40)
    seconds = job.time_account.seconds
    assert (seconds.get(Bucket.REPEATED_STEPS, 0), seconds[Bucket.UNMEASURED]) == pytest.approx((repeated_s, 16 - repeated_s))
    assert decide(job, [rank(n, step=41) for n in range(2)]).protection.later_stage is None


@pytest.mark.parametrize(
    ("earlier", "stage"),
    [
        pytest.param([rank(n, restored=0, is_unasked=True) for n in range(2)], CoordinatorState.TRAINING, id="a trainer"),
        pytest.param(counted(), CoordinatorState.TRAINING, id="a plain loop"),
        pytest.param([rank(n, restored=0) for n in range(2)], CoordinatorState.STOPPING, id="our calls"),
    ],
)
def test_a_restarted_script_without_our_calls_loads_in_peace(earlier: list[RankReport], stage: CoordinatorState) -> None:
    job = decide(new_job(), earlier).with_generation(has_progressed=False, stacks_asked_at=NOW - 1)

    def load(seconds: float) -> tuple[CoordinatorState, bool]:
        loading = [
            status(n, silent(n), seconds_since_report={n: seconds}, stacks=(stacks(n, "load (train.py:3)"),), stacks_asked_at=NOW - 1)
            for n in range(2)
        ]
        after = decide_group(job, look(*loading), NOW).group
        return after.stage, bool(after.event_log.pauses)

    goes_on = stage is CoordinatorState.TRAINING
    assert load(9000.0) == (stage, goes_on)  # it may be stuck, so the user must hear of it
    assert load(job.spec.timeouts.start_s - 10) == (CoordinatorState.TRAINING, not goes_on)


def test_a_loop_before_the_restored_stage_is_part_of_the_recovery() -> None:
    assert not decide(
        group(CoordinatorState.TRAINING, recovery=recovery(NOW - 21, NOW - 21, NOW - 21)), both(protection=LATER_LOOP)
    ).generation.has_progressed


def test_a_trainer_that_steps_down_after_each_start_keeps_its_count() -> None:
    joined = both(reports_steps=True)
    trains = decide(decide(new_job(), joined), counted(protection=FALLBACK, loaded_step=0))
    assert (trains.progress.counted_step, decide(trains, joined).progress.counted_step) == (5, 5)
    assert decide(trains, [rank(n, restored=0) for n in range(2)]).progress.reports_steps


@pytest.mark.parametrize(
    "earlier",
    [
        pytest.param({}, id="only its launch was seen"),
        pytest.param({"reports_steps": True}, id="its start"),
        pytest.param({"reports_steps": True, "restored": 0}, id="its restore"),
        pytest.param({"reports_steps": True, "restored": 0, "step": 1}, id="a step"),
    ],
)
def test_a_stage_with_snapshots_may_end_between_two_reports(earlier: dict[str, Any]) -> None:
    later = {"restored": 0, "step": 3, "protection": LATER_LOOP}
    job = decide(decide(new_job(), both(**earlier)), both(**later))
    assert job.may_hold_state
    (incident,) = decide(job, [silent(0, **later), silent(1, signal=9, ended_at=NOW, **later)]).history.incidents
    assert incident.last_step == 3


def test_a_later_stage_without_snapshots_has_no_deadline_for_steps() -> None:
    ranks = [rank(n, restored=30, reports_steps=False, protection=FALLBACK) for n in range(2)]
    after = decide(group(CoordinatorState.TRAINING), ranks)
    assert (measure_silence(after, ranks_seen(*ranks), after.ranks, NOW).limit_s, after.may_hold_state) == (math.inf, True)


@pytest.mark.parametrize(("hang_s", "limit"), [("auto", math.inf), (7.0, 7.0)])
def test_only_the_users_limit_applies_to_the_work_after_a_trainer(hang_s: float | str, limit: float) -> None:
    ranks = [rank(n, has_left_trainer=True) for n in range(2)]
    after = decide(group(CoordinatorState.TRAINING, given=spec(hang_s=hang_s)), ranks)
    assert measure_silence(after, ranks_seen(*ranks), after.ranks, NOW).limit_s == limit


def test_the_limit_for_silence_applies_after_a_trainer() -> None:
    ranks = [rank(n, has_left_trainer=True) for n in range(2)]
    after = decide(group(CoordinatorState.TRAINING, given=spec(hang_s="auto", silence_s=5.0)), ranks)
    seen = ranks_seen(*ranks)
    agents = tuple(replace(agent, status=replace(agent.status, seconds_since_activity={0: 6.0, 1: 6.0})) for agent in seen.agents)
    assert measure_silence(after, replace(seen, agents=agents), after.ranks, NOW).is_over_limit
