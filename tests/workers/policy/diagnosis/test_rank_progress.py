"""Status pages and snapshots: since when a generation trains, how long each recovery phase took, and when silence is a hang."""

from typing import Any

import pytest

from keepstep.protocol.report import RankPhase
from tests.workers.make import NOW, ended, group, observe, observe_ranks, rank, recovery, silent, spec, status
from workers.contract.messages import RankReport
from workers.policy.diagnosis.incidents import with_phases
from workers.policy.diagnosis.rank_progress import (
    EXIT_S,
    QUIET_S,
    find_training_start,
    mark_ended_if_raised,
    measure_silence,
    stack_check_delay_s,
)
from workers.policy.model.group_state import RecoveryProgress
from workers.policy.model.observation import AgentObservation, GroupObservation
from workers.policy.model.states import Training

OPEN_RECOVERY = recovery()


@pytest.mark.parametrize(
    ("open_recovery", "ranks", "phases"),
    [
        pytest.param(
            OPEN_RECOVERY,
            [
                rank(0, started_at=NOW - 0.75, restored_at=NOW - 0.65, new_step_at=NOW - 0.5),
                rank(1, started_at=NOW - 0.7, restored_at=NOW - 0.6, new_step_at=NOW - 0.4),
            ],
            {"detect": 100, "stop": 100, "launch": 100, "restore": 100, "first_step": 200},
            id="all parts, the slowest rank counts",
        ),
        pytest.param(
            OPEN_RECOVERY,
            [rank(n, started_at=NOW - 0.7, restored_at=None, new_step_at=NOW - 0.5) for n in (0, 1)],
            {"detect": 100, "stop": 100, "launch": 100, "restore": 0, "first_step": 200},
            id="nothing was restored",
        ),
        pytest.param(
            OPEN_RECOVERY,
            [silent(n, started_at=NOW - 0.7) for n in (0, 1)],
            {"detect": 100, "stop": 100, "launch": 100},
            id="a script without steps is back when it is launched",
        ),
        pytest.param(
            recovery(stopped_at=None),
            [silent(n, started_at=NOW - 0.7) for n in (0, 1)],
            {"detect": 100, "stop": 0, "launch": 200},
            id="when all had stopped is not known",
        ),
        pytest.param(
            recovery(at=NOW - 0.9, decided_at=NOW - 0.9),
            [rank(n, started_at=NOW - 0.7, restored_at=NOW - 0.7, new_step_at=NOW - 0.7) for n in (0, 1)],
            {"detect": 0, "stop": 100, "launch": 100, "restore": 0, "first_step": 0},
            id="empty parts",
        ),
    ],
)
def test_phases_add_up_to_the_recovery(open_recovery: RecoveryProgress, ranks: list[RankReport], phases: dict[str, float]) -> None:
    incident = with_phases(open_recovery, tuple(ranks), NOW)
    assert incident.phases_ms == pytest.approx(phases, abs=0.01)
    assert list(incident.phases_ms) == list(phases)
    assert incident.recovery_seconds == pytest.approx(sum(incident.phases_ms.values()) / 1000, abs=1e-4)
    assert incident.recovered_at == pytest.approx(incident.at + (incident.recovery_seconds or 0), abs=1e-4)


@pytest.mark.parametrize(
    ("ranks", "reports_steps", "recovering", "since"),
    [
        pytest.param([rank(0), rank(1, new_step_at=NOW - 3)], True, False, NOW - 3, id="the last first step"),
        pytest.param([rank(0), rank(1, new_step_at=None)], True, False, None, id="one has no new step"),
        pytest.param([rank(0)], True, False, None, id="a rank is missing"),
        pytest.param([silent(0), silent(1)], True, False, None, id="earlier generations reported steps, so these will"),
        pytest.param([silent(0), silent(1, reports_steps=True)], False, False, None, id="one rank has attached"),
        pytest.param([silent(0), silent(1, started_at=NOW - 9)], False, False, NOW - 9 + QUIET_S, id="no steps, first start"),
        pytest.param([silent(0), silent(1, started_at=NOW - 9)], False, True, NOW - 9, id="no steps, after a failure"),
    ],
)
def test_a_generation_trains_from_its_first_new_step(
    ranks: list[RankReport], reports_steps: bool, recovering: bool, since: float | None
) -> None:
    given = group(Training(NOW - 10), reports_steps=reports_steps, recovery=OPEN_RECOVERY if recovering else None)
    assert find_training_start(given, tuple(ranks), NOW) == since


@pytest.mark.parametrize(
    ("report", "changes", "longest_pause", "limit", "setting"),
    [
        (rank(0), {}, 0.0, 600.0, "hang_s"),
        (rank(0), {}, 100.0, 600.0, "hang_s"),
        (rank(0), {}, 300.0, 900.0, "hang_s"),  # it has survived five minutes, so it may take longer once more
        (rank(0), {"hang_s": 7.0}, 300.0, 7.0, "hang_s"),
        (rank(0, phase=None), {}, 0.0, 600.0, "hang_s"),
        (rank(0, phase=RankPhase.DONE), {"hang_s": 7.0}, 0.0, 7.0, "hang_s"),
        (rank(0, step=None), {"hang_s": 7.0, "start_s": 60.0}, 0.0, 60.0, "start_s"),
        (rank(0, phase=RankPhase.START), {"start_s": 60.0}, 0.0, 60.0, "start_s"),
        (rank(0, phase=RankPhase.RESTORE), {"start_s": 60.0}, 0.0, 60.0, "start_s"),
        (rank(0, phase=RankPhase.COMPILE), {"hang_s": 7.0}, 0.0, 600.0, "start_s"),
        (rank(0, phase=RankPhase.EVAL), {"hang_s": 900.0}, 0.0, 900.0, "hang_s"),
        (rank(0, phase=RankPhase.SAVE), {}, 300.0, 900.0, "hang_s"),
    ],
)
def test_the_limit_of_silence_depends_on_phase_and_settings(
    report: RankReport, changes: dict[str, Any], longest_pause: float, limit: float, setting: str
) -> None:
    given = group(Training(NOW - 10), given=spec(nodes=1, **changes), longest_pause=longest_pause)
    short = measure_silence(given, observe_silence(report, age=limit - 1), (report,), NOW)
    long = measure_silence(given, observe_silence(report, age=limit + 1), (report,), NOW)
    assert short is not None
    assert long is not None
    assert (short.limit_s, short.setting_name, short.is_over_limit, long.is_over_limit) == (limit, f"timeouts.{setting}", False, True)
    assert (long.age_s, long.since) == (pytest.approx(limit + 1), pytest.approx(NOW - limit - 1))


def observe_silence(report: RankReport, age: float) -> GroupObservation:
    return GroupObservation((AgentObservation(0, status(0, report, seconds_since_report={0: age}), heard_at=NOW),))


@pytest.mark.parametrize(
    ("ranks", "age"),
    [
        pytest.param([rank(0, step_at=NOW - 11), rank(1, step_at=NOW - 12)], 11, id="all are silent"),
        pytest.param([rank(0, step_at=NOW - 11), rank(1, step_at=NOW)], 0, id="one makes steps"),
        pytest.param([rank(0, step_at=NOW - 11), rank(1, step_at=NOW - 11, phase_at=NOW - 1)], 1, id="one began a phase"),
        pytest.param([rank(0, step_at=NOW - 11, os_state="T"), rank(1, step_at=NOW)], 11, id="one is stopped, the other makes steps"),
        pytest.param([rank(0, step_at=NOW - 11), ended(1, 0, NOW - 1, step_at=NOW - 1)], 11, id="only the living count"),
        pytest.param([ended(0, step_at=NOW - 11), ended(1, step_at=NOW - 11)], None, id="no rank is left"),
        pytest.param(
            [silent(0, started_at=NOW - 9_999), silent(1, started_at=NOW - 9_999)], None, id="scripts without steps are left alone"
        ),
        pytest.param(
            [silent(0, started_at=NOW - 601, reports_steps=True), silent(1, started_at=NOW - 601)], 601, id="attached, but no first step"
        ),
    ],
)
def test_silence_counts_from_the_last_sign_of_any_running_rank(ranks: list[RankReport], age: float | None) -> None:
    found = measure_silence(
        group(Training(NOW - 10), reports_steps=any(r.reports_steps for r in ranks)), observe_ranks(*ranks), tuple(ranks), NOW
    )
    assert (found.age_s if found is not None else None) == (None if age is None else pytest.approx(age))


def test_silence_is_measured_by_the_agent_and_extrapolated_by_at_most_a_second() -> None:
    """The rank's own times may be of another clock; an agent that is not heard is another failure than a rank that is silent."""
    report = rank(0, step_at=NOW - 9_999, started_at=NOW - 9_999)
    given = group(Training(NOW - 10), given=spec(nodes=1))
    for heard_ago, age in ((0.0, 9.5), (0.9, 10.4), (9_999.0, 10.5)):
        seen = GroupObservation((AgentObservation(0, status(0, report, seconds_since_report={0: 9.5}), heard_at=NOW - heard_ago),))
        found = measure_silence(given, seen, (report,), NOW)
        assert found is not None
        assert found.age_s == pytest.approx(age, abs=1e-3)


@pytest.mark.parametrize(
    ("silence_s", "ages", "is_hang"),
    [
        (None, (999.0, 999.0), False),
        (60.0, (59.0, 61.0), False),
        (60.0, (61.0, 62.0), True),
        (60.0, (61.0, None), True),
    ],
)
def test_a_script_without_steps_hangs_once_all_running_ranks_exceed_silence_s(
    silence_s: float | None, ages: tuple[float | None, ...], is_hang: bool
) -> None:
    """Opt-in; a rank that has ended (None) shows nothing more."""
    ranks = tuple(silent(n) if age is not None else ended(n, reports_steps=False) for n, age in enumerate(ages))
    statuses = [
        status(n, r, seconds_since_activity={n: age} if age is not None else {}) for n, (r, age) in enumerate(zip(ranks, ages, strict=True))
    ]
    found = measure_silence(group(Training(NOW - 10), reports_steps=False, given=spec(silence_s=silence_s)), observe(*statuses), ranks, NOW)
    assert (found is not None and found.is_over_limit) is is_hang
    if found is not None and found.is_over_limit:
        assert (found.description, found.limit_description) == (
            "no log output and no CPU time for 61.0 s",
            "the limit is 1 min, set by timeouts.silence_s",
        )


@pytest.mark.parametrize(
    ("deadlock_s", "step_seconds", "after"),
    [("auto", None, 8.0), ("auto", 1.0, 8.0), ("auto", 20.0, 60.0), (3.0, 20.0, 3.0), (900.0, 1.0, 900.0)],
)
def test_stacks_are_taken_after_deadlock_s_or_else_three_steps_and_at_least_8_s(
    deadlock_s: Any, step_seconds: float | None, after: float
) -> None:
    given = group(Training(NOW - 10), given=spec(deadlock_s=deadlock_s))
    assert stack_check_delay_s(given, (rank(0, step_seconds=step_seconds), rank(1, step_seconds=0.1))) == after


def test_a_rank_that_raised_and_does_not_end_counts_as_ended() -> None:
    raised = rank(0, failed_at=NOW - EXIT_S - 0.1)
    after = mark_ended_if_raised(raised, NOW)
    assert (after.exit_code, after.ended_at) == (1, raised.failed_at)
    for same in (rank(0), rank(0, failed_at=NOW - EXIT_S + 0.1), ended(0, -9, failed_at=NOW - 99)):
        assert mark_ended_if_raised(same, NOW) == same
