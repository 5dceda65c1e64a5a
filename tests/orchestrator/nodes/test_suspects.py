"""Which failures count against a node, and when they cordon it."""

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.nodes.model.records import DAY
from orchestrator.nodes.rules import operator_requests
from orchestrator.nodes.rules.checks import PROBATION_S
from orchestrator.nodes.rules.suspects import gives_strike
from tests.orchestrator.nodes.fleet import FAILED, PASSED, UNKNOWN, Fleet, failure
from workers.contract.messages import FailureClass

STRIKES = {
    "a bus error": ({"signal": 7}, True),
    "a crash behind a shell": ({"cause": "exit_code", "exit_code": 139}, True),
    "a failed launch": ({"cause": "cannot_start"}, True),
    "a lost node": ({"cause": "node_lost"}, True),
    "a broken GPU": ({"cause": "hardware", "exit_code": 1}, True),
    "an abort after a network error": ({"cause": "network", "signal": 6}, False),
    "an abort after an index error": ({"cause": "exception", "kind": FailureClass.USER, "signal": 6}, False),
    "kill -9": ({"signal": 9}, False),
    "kill behind a shell": ({"cause": "exit_code", "exit_code": 143}, False),
    "a drill": ({"cause": "agent_lost", "drill": "agent"}, False),
    "a deadlock of the script": ({"cause": "hang", "kind": FailureClass.USER}, False),
    "a port in use": ({"cause": "exception", "exit_code": 1}, False),
}


@pytest.mark.parametrize(("incident", "strike"), STRIKES.values(), ids=STRIKES)
def test_what_gives_a_strike(incident: dict[str, Any], strike: bool) -> None:
    assert gives_strike(failure(**incident)) == strike


@pytest.mark.parametrize(
    ("size", "jobs", "apart_days", "cause", "status"),
    [
        (3, "ab", 0, "signal", "healthy"),
        (3, "aaa", 0, "signal", "warning"),
        (3, "aab", 0.4, "signal", "cordoned"),
        (3, "abcdef", 0.6, "signal", "healthy"),
        (1, "abc", 0, "signal", "warning"),
        (2, "aaa", 0, "cannot_start", "cordoned"),
        (1, "abc", 0, "cannot_start", "warning"),
        (3, "abc", 0, "node_lost", "healthy"),
        (3, "abc", 0, "agent_lost", "healthy"),
        (3, "aa", 0, "node_lost", "healthy"),
        (3, "aaa", 0, "node_lost", "cordoned"),
        (3, "aaa", 0.01, "node_lost", "healthy"),
    ],
)
def test_repeated_strikes_within_a_day_warn_or_cordon(size: int, jobs: str, apart_days: float, cause: str, status: str) -> None:
    """Each letter of ``jobs`` is one failure of that job on n0."""
    fleet = Fleet(size)
    for job in jobs:
        fleet.run_pass(apart_days * DAY)
        fleet.blame(job, cause=cause)
    assert (fleet.advice.status, fleet.reasons.count("Strike")) == (status, len(jobs))


@pytest.fixture
def in_check() -> Fleet:
    """One job has crashed three times on n0, which now gets a check under load."""
    fleet = Fleet()
    fleet.blame(*"aaa", cause="hardware")
    fleet.run_pass(PROBATION_S - 1)
    assert fleet.n0.pending_check is None
    fleet.run_pass()
    assert (fleet.n0.pending_check.level, fleet.cordoned) == ("load", [])
    return fleet


@pytest.mark.parametrize(("results", "status"), [(PASSED, "healthy"), (FAILED, "cordoned"), (UNKNOWN, "warning")])
def test_a_check_under_load_settles_one_jobs_suspicion(in_check: Fleet, results: Any, status: str) -> None:
    in_check.finish_check(results)
    assert (in_check.advice.status, in_check.n0.pending_check) == (status, None)


def test_a_replacement_ends_the_check_of_a_suspect(in_check: Fleet) -> None:
    in_check.busy = {"n0"}
    in_check.run_pass()
    assert in_check.n0.pending_check is None


def test_jobs_that_fail_everywhere_cordon_nothing() -> None:
    fleet = Fleet()
    for job in "abc":
        for name in fleet.nodes:
            fleet.blame(job, cause="cannot_start", blamed_node=name)
    assert not fleet.cordoned


@pytest.mark.parametrize(("size", "cordoned"), [(3, 1), (12, 3)])
def test_suspicion_cordons_at_most_a_quarter_of_the_nodes(size: int, cordoned: int) -> None:
    fleet = Fleet(size)
    fleet.incidents = [failure(f"{job}-{name}", blamed_node=name) for job in "abc" for name in fleet.nodes]
    fleet.run_pass()
    assert len(fleet.cordoned) == cordoned


@pytest.mark.parametrize("by", ["time", "uncordon"])
def test_a_suspect_returns_without_its_strikes(by: str) -> None:
    fleet = Fleet()
    fleet.blame(*"abc")
    assert "in 10 min" in fleet.advice.next_step
    fleet.run_pass(PROBATION_S - 1)
    assert fleet.n0.pending_check is None
    if by == "time":
        fleet.run_pass()
        fleet.finish_check(PASSED)
    else:
        fleet.operator_request(operator_requests.uncordon_node, False)
    fleet.blame("c")
    assert (fleet.advice.status, fleet.now - fleet.advice.since <= 2) == ("healthy", True)


@pytest.mark.parametrize(("restarting", "cordoned"), [(["n0"], ["n0"]), (["n0", "n1", "n2"], [])], ids=["one node", "all of Ray"])
def test_three_restarts_in_ten_minutes_cordon_a_node_unless_all_nodes_restart(restarting: list[str], cordoned: list[str]) -> None:
    fleet = Fleet()
    for start in range(3):
        assert not fleet.cordoned
        fleet.nodes |= {name: replace(fleet.nodes[name], id=f"{name}-{start}") for name in restarting}
        fleet.run_pass(200)
    assert fleet.cordoned == cordoned


def test_a_sweep_of_one_crashing_program_cordons_nothing() -> None:
    fleet = Fleet()
    fleet.incidents = [failure(f"{job}-{name}", blamed_node=name) for job in "abc" for name in fleet.nodes]
    fleet.run_pass(bundles={incident.job_id: "the same" for incident in fleet.incidents})
    assert not fleet.cordoned
