"""Ranks follow rank 0's decisions through a store, and ignore what others write there."""

import pytest

from keepstep.common.agreement import LAG_STEPS, LocalStore, RankAgreement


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

    monkeypatch.setattr("keepstep.common.agreement.RETRY_S", 0)
    rank = RankAgreement(Flaky(), 0, 2)
    for step in (10, 11, 12):
        rank.agree_on_stop(step, 0.5)
    assert rank.stop_at == 12 + LAG_STEPS
    assert capsys.readouterr().err.count("timed out") == 1
