"""The rules behind the texts of a job's page."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from api.pages.views import incidents, performance
from api.pages.views.job_chart import choose_main_metric
from api.rest.serializers.jobs import serialize_incident, serialize_job, serialize_rank
from keepstep.protocol.report import RankPhase, Source
from orchestrator.jobs.model.states import JobState
from tests.api.pages.histories import incident, rank
from tests.orchestrator import make
from workers.contract.messages import FailureClass, FollowUp
from workers.contract.timesheet import Bucket


def test_everything_has_a_description() -> None:
    tables = {FollowUp: incidents.ACTIONS, Source: incidents.SOURCES, FailureClass: incidents.CLASSES, RankPhase: performance.PHASES}
    assert all({*kind} == {*table} for kind, table in tables.items())
    assert sorted(bucket for *_, buckets in performance.USES.values() for bucket in buckets) == sorted(Bucket)
    causes = (Path(__file__).parents[3] / "docs" / "reference/incidents.md").read_text().split("| cause | meaning |\n")[1]
    assert {name for row in causes.splitlines() for name in re.findall(r"`(\w+)`", row.split("|")[1])} == {*incidents.TITLES}


@pytest.mark.parametrize(("names", "main"), [("acc loss a_loss", "loss"), ("eval_loss train/Loss", "train/Loss"), ("b a", "a"), ("", None)])
def test_main_metric(names: str, main: str | None) -> None:
    assert choose_main_metric(names.split()) == main


@pytest.mark.parametrize(
    ("nodes", "changes", "found"),
    [
        ("aab", {}, ("a", 2)),
        ("a", {}, None),
        ("aabcd", {}, None),
        ("aa", {"drill": "kill"}, None),
        ("aa", {"kind": FailureClass.USER}, None),
    ],
)
def test_frequent_node(nodes: str, changes: dict[str, Any], found: object) -> None:
    answers = [serialize_incident(incident(blamed_node_name=name, **changes), [], None) for name in nodes]
    assert incidents.find_most_blamed_node(answers) == found


@pytest.mark.parametrize(
    ("changes", "ended", "unreachable", "word"),
    [
        ({}, False, False, "Training"),
        ({}, True, False, "Stopped"),
        ({}, False, True, "Unreachable"),
        ({"reports_steps": False}, False, False, "Running"),
        ({"signal": 9}, True, False, "Signal 9"),
        ({"signal": 9, "signaled_by_us": True}, True, False, "Stopped"),
        ({"exit_code": 0}, True, False, "Done"),
    ],
)
def test_rank_state(changes: dict[str, Any], ended: bool, unreachable: bool, word: str) -> None:
    assert performance.describe_rank_state(serialize_rank(rank(0, **changes)), ended, unreachable)[1] == word


def test_failed_and_slow_ranks_come_first() -> None:
    ranks = [serialize_rank(report) for report in (*map(rank, range(30)), rank(30, exit_code=1, recent_times=None))]
    assert [each["rank"] for each in performance.sort_ranks(ranks, 22)][:3] == [30, 22, 0]


@pytest.mark.parametrize(("step_s", "silent_s", "quiet_s"), [(1, 30, None), (1, 90, 90), (60, 90, None)])
def test_only_an_unusual_pause_is_mentioned(step_s: float, silent_s: float, quiet_s: float | None) -> None:
    job = serialize_job(make.job(JobState.RUNNING, step=7), [], "", make.NOW)
    ranks = [serialize_rank(rank(0, step=7, step_at=make.NOW - silent_s, step_seconds=step_s))]
    assert performance.measure_silence(job, ranks, make.NOW) == quiet_s
