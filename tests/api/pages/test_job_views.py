"""The rules behind the texts of a job's page."""

import re
from pathlib import Path
from typing import Any

import pytest

from api.pages.views import incidents, performance
from api.rest.serializers import serialize_incident, serialize_rank
from keepstep.protocol.report import RankPhase, Source
from tests.api.pages.histories import incident, rank
from workers.contract.messages import Bucket, FailureClass, FollowUp


def test_everything_has_a_description() -> None:
    tables = {FollowUp: incidents.ACTIONS, Source: incidents.SOURCES, FailureClass: incidents.CLASSES, RankPhase: performance.PHASES}
    assert all({*kind} == {*table} for kind, table in tables.items())
    assert sorted(bucket for *_, buckets in performance.USES.values() for bucket in buckets) == sorted(Bucket)
    causes = (Path(__file__).parents[3] / "docs" / "reference/incidents.md").read_text().split("| cause | meaning |\n")[1]
    assert {name for row in causes.splitlines() for name in re.findall(r"`(\w+)`", row.split("|")[1])} == {*incidents.TITLES}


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
def test_a_node_is_named_if_most_real_faults_blame_it(nodes: str, changes: dict[str, Any], found: object) -> None:
    """Each letter of ``nodes`` is one incident that blames the node of that name."""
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
def test_a_rank_has_one_word_for_its_state(changes: dict[str, Any], ended: bool, unreachable: bool, word: str) -> None:
    assert performance.describe_rank_state(serialize_rank(rank(0, **changes)), ended, unreachable)[1] == word
