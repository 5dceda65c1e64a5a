"""The pure rules: retention, cadence, agreement, names of checkpoints."""

from __future__ import annotations

import pytest

from keepstep.common.network.agreement import LAG_STEPS, LocalStore, RankAgreement
from keepstep.snapshot.formats.checkpoint_format import age_key, folder_name, parse_folder_name
from keepstep.snapshot.writing.interval import SnapshotInterval, is_decision_step, smallest_interval
from workers.policy.checkpoints.interval import FIRST_S, LEAST_S, MOST_S, PRIOR_S, auto_interval, mean_time_between_failures
from workers.policy.checkpoints.retention import select_removable


@pytest.mark.parametrize(
    ("newest_first", "keep", "verified", "in_use", "removed"),
    [
        ("edcba", 3, "edcba", "", "ab"),
        ("edcba", 3, "cba", "", "ab"),  # the newest verified one is among those kept
        ("edcba", 2, "ba", "", "a"),  # all that is newer than the newest verified stays
        ("edcba", 2, "a", "", ""),
        ("edcba", 3, "", "", ""),  # none verified: nothing goes
        ("edcba", 1, "e", "", "abc"),  # at least two stay
        ("edcba", 0, "e", "", "abc"),
        ("edcba", -1, "e", "", "abc"),
        ("edcba", 2, "e", "b", "ac"),  # being restored
        ("ba", 1, "b", "", ""),
        ("", 3, "", "", ""),
    ],
)
def test_retention(newest_first: str, keep: int, verified: str, in_use: str, removed: str) -> None:
    assert select_removable(list(newest_first), keep, set(verified), set(in_use)) == list(removed)


@pytest.mark.parametrize(
    ("damaged", "keep", "removed"),
    [
        ("", 2, "abcd"),
        ("e", 2, "abc"),  # does not count among those that are kept
        ("ed", 3, "a"),
        ("ea", 3, "ab"),  # a damaged one that is older goes with the rest
        ("edcb", 2, ""),  # two that are not known to be damaged stay
    ],
)
def test_retention_counts_only_intact_checkpoints(damaged: str, keep: int, removed: str) -> None:
    assert select_removable(list("fedcba"), keep, {"f"}, set(), set(damaged)) == list(removed)


@pytest.mark.parametrize(
    ("writes", "run_s", "failures", "seconds"),
    [
        ([], 100.0, 0, FIRST_S),  # nothing was measured
        ([2.0], 0.0, 0, (2 * 2.0 * PRIOR_S) ** 0.5),  # one failure a day is assumed
        ([2.0], PRIOR_S, 1, (2 * 2.0 * PRIOR_S) ** 0.5),
        ([2.0], 0.0, 3, (2 * 2.0 * PRIOR_S / 4) ** 0.5),
        ([9.0, 9.0, 9.0, 2.0, 2.0, 2.0, 2.0], 0.0, 0, (2 * 2.0 * PRIOR_S) ** 0.5),  # the newest writes count
        ([1e-6], 0.0, 1000, LEAST_S),
        ([30.0], 10_000.0, 2000, 60.0),  # storage is idle half of the time
        ([200.0], 0.0, 0, MOST_S),
        ([4000.0], 0.0, 0, 8000.0),
    ],
)
def test_auto_interval(writes: list[float], run_s: float, failures: int, seconds: float) -> None:
    assert auto_interval(writes, run_s, failures) == pytest.approx(seconds)


def test_a_job_without_failures_is_trusted_more_and_more() -> None:
    assert mean_time_between_failures(0, 0) == PRIOR_S
    assert mean_time_between_failures(9 * PRIOR_S, 0) == 10 * PRIOR_S
    assert mean_time_between_failures(9 * PRIOR_S, 9) == PRIOR_S
    assert mean_time_between_failures(-5, 0) == PRIOR_S


@pytest.mark.parametrize(
    ("stall", "allowed", "every"),
    [(0.0, 0.1, 1), (0.1, 0.1, 1), (0.11, 0.1, 2), (0.21, 0.1, 3), (0.39, 0.1, 4), (0.41, 0.1, 5), (1.0, 0.0, 1 << 20)],
)
def test_smallest_interval(stall: float, allowed: float, every: int) -> None:
    assert smallest_interval(stall, allowed) == every


def cadence(step: float, stall: float, agreed: bool = True) -> SnapshotInterval:
    found = SnapshotInterval(None, agreed)
    found.every = 16
    for _ in range(20):
        found.observe_step(step)
        found.observe_stall(stall)
    return found


@pytest.mark.parametrize(
    ("step", "stall", "decided", "by_itself"),
    [(1.0, 0.009, 1, 1), (1.0, 0.011, 2, 2), (1.0, 0.030, 3, 4), (1.0, 0.045, 5, 8), (0.04, 0.0005, 3, 4), (0.02, 0.3, 1500, 2048)],
)
def test_cadence_decides(step: float, stall: float, decided: int, by_itself: int) -> None:
    assert cadence(step, stall).decide() == decided
    assert cadence(step, stall, agreed=False).decide() == by_itself


@pytest.mark.parametrize(("stall", "every"), [(0.0024, 1), (0.0026, 3), (0.007, 6), (0.014, 8), (0.024, 10)])
def test_an_interval_that_skips_steps_halves_its_cost_within_two_seconds(stall: float, every: int) -> None:
    assert cadence(0.25, stall).decide() == every


def test_cadence_keeps_a_given_interval_and_what_it_cannot_judge() -> None:
    fixed = SnapshotInterval(5)
    fixed.observe_step(1.0)
    fixed.observe_stall(1.0)
    assert fixed.decide() == 5
    assert [s for s in range(1, 16) if fixed.due(s)] == [5, 10, 15]
    assert SnapshotInterval(None).decide() == 1


def test_one_slow_snapshot_does_not_lengthen_the_interval() -> None:
    found, decided = SnapshotInterval(None), []
    found.observe_step(2.0)
    for stall in (1.0, 0.01, 0.01, 1.0, 1.0):
        found.observe_stall(stall)
        decided.append(found.decide())
    assert decided == [1, 1, 1, 26, 50]


def test_a_second_wait_for_the_device_counts_for_the_same_step() -> None:
    found = SnapshotInterval(None)
    for _ in range(3):
        found.observe_step(0.1)
        found.observe_backlog(0.0)
        found.observe_backlog(1.9)
        found.observe_stall(0.01)
    assert found.decide() == 1


def test_the_backlog_of_a_device_counts_for_the_steps_that_caused_it() -> None:
    found = cadence(0.125, 0.025)
    found.observe_backlog(20 * 0.875)
    assert (found.decide(), found.backlog_s) == (3, 0.875)


def test_one_slow_step_does_not_change_the_interval() -> None:
    found = cadence(1.0, 0.02)
    found.observe_step(600.0)
    assert found.decide() == 2


def test_decisions_come_early_and_then_rarely() -> None:
    assert [s for s in range(1, 200) if is_decision_step(s)] == [8, 16, 32, 64, 128, 192]


def test_ranks_take_rank_zeros_interval_at_the_same_step() -> None:
    store = LocalStore()
    leader, other = RankAgreement(store, 0, 2), RankAgreement(store, 1, 2)
    other.post_interval(8, 64)  # its own view does not count
    assert other.interval(8) is None
    leader.post_interval(8, 4)
    assert (leader.interval(8), other.interval(8)) == (4, 4)


def test_ranks_stop_after_the_same_step() -> None:
    store = LocalStore()
    leader, other = RankAgreement(store, 0, 2), RankAgreement(store, 1, 2)
    other.agree_on_stop(11, 0.5)
    assert other.stop_at is None  # rank 0 has not said yet
    leader.agree_on_stop(10, 0.5)
    other.agree_on_stop(12, 0.5)
    assert leader.stop_at == other.stop_at == 10 + LAG_STEPS
    fast = RankAgreement(LocalStore(), 0, 2)
    fast.agree_on_stop(10, 0.01)
    assert fast.stop_at == 110  # 1 s for all signals to arrive


@pytest.mark.parametrize("planted", ["4", "4 ", "x", "", "-1 0", "9" * 5000, "4 " + "0" * 32, "²"])
def test_what_a_stranger_writes_into_the_store_counts_as_not_there(planted: str) -> None:
    store = LocalStore()
    leader, other = RankAgreement(store, 0, 2, "secret"), RankAgreement(store, 1, 2, "secret")
    store.set("keepstep/every/8", planted)
    store.set("keepstep/stop", planted)
    other.agree_on_stop(11, 0.5)
    assert (other.interval(8), other.stop_at) == (None, None)
    leader.post_interval(8, 4)
    leader.agree_on_stop(11, 0.5)
    other.agree_on_stop(12, 0.5)
    assert (other.interval(8), other.stop_at) == (4, 11 + LAG_STEPS)


def test_a_post_counts_only_for_its_question_and_its_generation() -> None:
    store = LocalStore()
    RankAgreement(store, 0, 2, "secret/1").post_interval(8, 4)
    assert RankAgreement(store, 1, 2, "secret/2").interval(8) is None
    store.set("keepstep/every/16", store.compare_set("keepstep/every/8", "", "").decode())
    assert RankAgreement(store, 1, 2, "secret/1").interval(16) is None


def test_ranks_keep_their_interval_when_the_store_has_ended() -> None:
    asked = []

    class Ended(LocalStore):
        def compare_set(self, key: str, expected: str, desired: str) -> bytes:
            asked.append(key)
            raise RuntimeError("Broken pipe")

    rank = RankAgreement(Ended(), 1, 2)
    assert (rank.interval(8), rank.interval(8)) == (None, None)
    assert len(asked) == 1  # torch prints a stack at each try


def test_ranks_agree_on_a_stop_after_an_error_of_the_store(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    errors = [RuntimeError("timed out")] * 2

    class Flaky(LocalStore):
        def compare_set(self, key: str, expected: str, desired: str) -> bytes:
            if errors:
                raise errors.pop()
            return super().compare_set(key, expected, desired)

    monkeypatch.setattr("keepstep.common.network.agreement.RETRY_S", 0)
    rank = RankAgreement(Flaky(), 0, 2)
    for step in (10, 11, 12):
        rank.agree_on_stop(step, 0.5)
    assert rank.stop_at == 12 + LAG_STEPS
    assert capsys.readouterr().err.count("timed out") == 1


def test_alone_stops_at_once() -> None:
    alone = RankAgreement(None, 0, 1)
    alone.agree_on_stop(10, 0.5)
    assert alone.stop_at == 10


def test_names() -> None:
    assert folder_name(7, 2, 11) == "step-000000000007.a2.g11"
    assert parse_folder_name("step-000000000007.a2.g11") == (7, 2, 11)
    for foreign in ("step-7.a2.g11", "latest", "step-000000000007.a2.g11.tmp", ".step-000000000007.a2.g11"):
        assert parse_folder_name(foreign) is None


def test_a_fenced_attempts_late_commit_is_not_the_newest() -> None:
    late, current = age_key(200, attempt=1, generation=3), age_key(150, attempt=2, generation=4)
    assert max(late, current) == current
