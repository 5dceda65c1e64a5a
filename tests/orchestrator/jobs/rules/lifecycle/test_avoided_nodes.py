"""When a job leaves a node, and when it reports a slowdown. Each letter is a node with one rank."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.protocol.report import StepTimes
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.avoided_nodes import find_unwanted_node
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.jobs.rules.lifecycle.reports import apply_report
from orchestrator.scheduling.model import SchedulerConfig
from orchestrator.scheduling.rules.requests import build_waiting_request
from tests.orchestrator.make import NOW, attempt, job, report
from tests.orchestrator.nodes.fleet import failure
from workers.contract.messages import Bucket, FailureClass, GroupEvent, NodePlace, NodeReport, RankReport, RankState, Timesheet
from workers.contract.protection import ProtectionState
from workers.policy.diagnosis.protection import SNAPSHOTS


class Training:
    def __init__(self, nodes: str = "ab", has_snapshots: bool = True) -> None:
        self.job = job(JobState.RUNNING, protection=ProtectionState(SNAPSHOTS if has_snapshots else None))
        self.nodes, self.seconds, self.events = nodes, 0, list[str]()

    def train(self, seconds: int, step_s: float = 1, slow: str = "", median_s: float | None = None, **news: Any) -> None:
        """The other ranks need 1 s, and wait for the ``slow`` one."""
        places, ranks = tuple(NodePlace(n, name, name) for n, name in enumerate(self.nodes)), []
        for n, name in enumerate(self.nodes):
            times = StepTimes(100, 100 * step_s, 0, 100 * (step_s - 1) if slow not in ("", name) else 0)
            ranks.append(RankReport(n, n, name, 0, 0, 1, RankState.RUNNING, step_seconds=median_s or step_s, recent_times=times))
        indexes = frozenset(range(len(places)))
        for _ in range(seconds // 10):
            self.seconds += 10
            d = JobDecision(self.job, attempt(nodes=places), NOW + self.seconds)
            sheet = Timesheet({Bucket.PRODUCTIVE: self.seconds}, steps=self.seconds)
            apply_report(d, report(ranks=tuple(ranks), timesheet=sheet, nodes=NodeReport(indexes, len(places), lineup=indexes), **news))
            self.job, self.attempt = d.job, d.attempt
            self.events += [f"{event.reason}: {event.message}" for event in d.build_update().events]

    def crash(self, nodes: str, **changes: Any) -> None:
        """30 s apart, each in another attempt, and each reported three times."""
        for name in nodes:
            facts = {"signal": 11, "blamed_rank": 0, "blamed_node": name, "attempt": self.seconds + 1, "recovered_at": NOW + self.seconds}
            self.train(30, incidents=(replace(failure(**facts), **changes),))

    @property
    def unwanted(self) -> str:
        index = find_unwanted_node(self.job, self.attempt, NOW + self.seconds)
        return "" if index is None else self.nodes[index]

    def count(self, words: str) -> int:
        return sum(words in event for event in self.events)


@pytest.mark.parametrize(
    ("nodes", "crashes", "changes", "unwanted"),
    [
        ("ab", "bb", {}, ""),
        ("ab", "bbb", {}, "b"),
        ("a", "aaaaaa", {"cause": "hardware", "signal": None}, "a"),
        ("ab", "babb", {}, "b"),
        ("ab", "abab", {}, ""),
        ("ab", "bbbb", {"signal": 9}, ""),
        ("ab", "bbbb", {"cause": "hang"}, ""),
        ("ab", "bbb", {"cause": "hang", "kind": FailureClass.UNKNOWN}, "b"),
        ("ab", "bbbb", {"drill": "hang"}, ""),
        ("ab", "bbbb", {"cause": "agent_lost", "blamed_rank": None}, ""),
    ],
)
def test_repeated_crashes_that_point_to_one_node_move_the_job(nodes: str, crashes: str, changes: dict[str, Any], unwanted: str) -> None:
    training = Training(nodes)
    training.crash(crashes, **changes)
    assert (training.unwanted, len(training.events)) == (unwanted, len(unwanted))
    assert build_waiting_request(training.job, None, SchedulerConfig(), NOW).avoided_nodes == set(unwanted)


def test_a_bug_that_follows_the_job_moves_it_only_three_times_a_day() -> None:
    training = Training()
    for name in "bcdef":
        training.nodes = f"a{name}"
        training.crash(3 * name)
    assert training.job.scheduling.node_history.avoided == set("bcd")
    assert training.unwanted == ""


def test_a_job_does_not_go_back_and_forth_between_two_avoided_nodes() -> None:
    training = Training("a")
    training.crash("aaa")
    training.nodes = "b"
    training.crash("bbb")
    training.nodes = "a"
    training.train(100)
    assert training.unwanted == ""


def test_a_job_avoids_a_node_for_a_day() -> None:
    training = Training()
    training.crash("bbb")
    training.seconds += 86400
    training.train(10)
    assert not training.job.scheduling.node_history.avoided


@pytest.mark.parametrize(
    ("stretches", "unwanted"),
    [
        pytest.param([(150, 3, "b")], "b", id="one node stays slow"),
        pytest.param([(80, 3, "b"), (80, 1)] * 3, "", id="busy moments"),
        pytest.param([(40, 3, "a"), (40, 3, "b")] * 5, "", id="nodes take turns"),
        pytest.param([(900, 1.15, "b")], "", id="a little slower"),
        pytest.param([(300, 3, "a", 1)], "", id="one long evaluation on rank 0"),
        pytest.param([(300, 3)], "", id="all are slow"),
    ],
)
def test_only_a_node_that_stays_much_slower_moves_the_job(stretches: list[tuple[Any, ...]], unwanted: str) -> None:
    """A stretch has the arguments of ``Training.train``: seconds, step time, slow node, median step time."""
    training = Training()
    for stretch in stretches:
        training.train(*stretch)
    assert training.unwanted == unwanted
    assert training.count("tries another") == len(unwanted)


def test_a_job_without_snapshots_moves_only_at_a_failure() -> None:
    training = Training(has_snapshots=False)
    training.train(300, 3, "b")
    assert not training.events
    training.crash("bbb")
    assert (training.unwanted, training.count("at its next failure")) == ("b", 1)
    assert find_unwanted_node(training.job, training.attempt, NOW + 7200) is None


@pytest.mark.parametrize(
    ("stretches", "slowdowns"),
    [
        pytest.param([(120, 1), (600, 1.3)], 1, id="one episode"),
        pytest.param([(200, 1), (200, 2)] * 2, 2, id="two episodes"),
        pytest.param([(120, 1), (600, 1.2)], 0, id="less than a fifth"),
        pytest.param([(120, 1), (100, 5)] * 2, 0, id="short episodes"),
        pytest.param([(60, 0.1), (300, 1)], 0, id="fast first steps"),
        pytest.param([(120, 1), (300, 3, "", 1)], 0, id="evaluations"),
    ],
)
def test_a_large_lasting_slowdown_is_reported_once_per_episode(stretches: list[tuple[Any, ...]], slowdowns: int) -> None:
    training = Training()
    for stretch in stretches:
        training.train(*stretch)
    assert training.count("Slowdown: ") == training.count("Computing takes") == slowdowns


@pytest.mark.parametrize(("nodes", "events"), [("a", ()), ("ab", (GroupEvent(1, NOW, "StageStarted", ""),))], ids=["resize", "stage"])
def test_a_resize_or_a_new_stage_is_no_slowdown(nodes: str, events: tuple[GroupEvent, ...]) -> None:
    training = Training()
    training.train(200)
    training.nodes = nodes
    training.train(10, events=events)
    training.train(300, 2)
    assert not training.count("Slowdown")
