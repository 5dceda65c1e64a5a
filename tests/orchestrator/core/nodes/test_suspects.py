"""Which failures count against a node, and when they cordon it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.core.lifecycle.lost_attempts import MIN_RELAUNCHES
from orchestrator.core.model.entities import ClusterView
from orchestrator.core.nodes import operator_requests
from orchestrator.core.nodes.availability import apply_cordons
from orchestrator.core.nodes.checks import PROBATION_S
from orchestrator.core.nodes.records import DAY, JobSubmitter
from orchestrator.core.nodes.suspects import gives_strike
from orchestrator.core.placement.queue import decide_queue
from orchestrator.core.scheduling.outcomes import JobPlacement, WaitExplanation
from tests.orchestrator.core.nodes.fleet import FAILED, PASSED, UNKNOWN, Fleet, failure
from tests.orchestrator.make import job as new_job
from tests.orchestrator.make import spec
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
        (3, "aaaa", 0, "signal", "healthy"),
        (3, "ab", 0.99, "signal", "cordoned"),
        (3, "ab", 1.01, "signal", "healthy"),
        (3, "abc", 2, "signal", "cordoned"),
        (3, "abcdef", 4, "signal", "healthy"),
        (2, "ab", 0, "signal", "warning"),
        (2, "ab", 0, "cannot_start", "cordoned"),
        (1, "ab", 0, "cannot_start", "warning"),
        (1, "abc", 0, "cannot_start", "cordoned"),
        (1, "abc", 0.01, "cannot_start", "warning"),
        (1, "abc", 0, "start_timeout", "warning"),
        (3, "abc", 0, "node_lost", "healthy"),
        (3, "ab", 0.01, "node_lost", "cordoned"),
        (3, "aa", 0, "node_lost", "healthy"),
        (3, "aaa", 0, "node_lost", "warning"),
        (3, "aaab", 0, "node_lost", "cordoned"),
        (3, "aaa", 0.01, "node_lost", "healthy"),
    ],
)
def test_when_strikes_cordon(size: int, jobs: str, apart_days: float, cause: str, status: str) -> None:
    fleet = Fleet(size)
    for job in jobs:
        fleet.look(apart_days * DAY)
        fleet.blame(job, cause=cause)
    assert (fleet.advice.status, fleet.reasons.count("Strike")) == (status, len(jobs))


def place(fleet: Fleet, project: str) -> JobPlacement | WaitExplanation:
    """Return the scheduler's answer to a job of one node."""
    world = apply_cordons(ClusterView((), {}, {}, tuple(fleet.nodes.values())), fleet.records, fleet.now)
    (answer,) = decide_queue(world, [new_job(project=project, spec=spec(resources={"nodes": 1}))], fleet.now).answers.values()
    return answer


def fail_launches(fleet: Fleet) -> None:
    for attempt in range(1, MIN_RELAUNCHES + 1):
        fleet.blame("a", "a", cause="cannot_start", attempt=attempt)


def test_the_only_free_node_does_not_get_a_jobs_last_attempt() -> None:
    fleet = Fleet(2)
    fleet.nodes["n1"] = replace(fleet.nodes["n1"], free_cpus=0)
    fail_launches(fleet)
    fleet.checked(PASSED)
    assert (fleet.cordoned, fleet.advice.why) == ([], "A job could not start on it in 3 attempts.")
    assert place(fleet, "a").message.startswith("node n0 is avoided, because jobs of this project could not start there; ")
    assert isinstance(place(fleet, "b"), JobPlacement)
    del fleet.nodes["n1"]
    assert isinstance(place(fleet, "a"), JobPlacement)


def test_a_node_without_the_storage_is_cordoned_for_one_person() -> None:
    fleet = Fleet()
    fail_launches(fleet)
    fleet.checked((replace(FAILED[0], name="storage"),))
    assert fleet.cordoned == ["n0"]


@pytest.fixture
def in_check() -> Fleet:
    """Two jobs of one person have crashed on n0, which now gets a check under load."""
    fleet = Fleet()
    fleet.submitters = dict.fromkeys("ab", JobSubmitter("default", "admin"))
    fleet.blame("a", "b", cause="hardware")
    fleet.look(PROBATION_S - 1)
    assert fleet.n0.pending_check is None
    fleet.look()
    assert (fleet.n0.pending_check.level, fleet.cordoned) == ("load", [])
    return fleet


@pytest.mark.parametrize(("results", "status"), [(PASSED, "healthy"), (FAILED, "cordoned"), (UNKNOWN, "warning")])
def test_a_check_under_load_settles_one_persons_suspicion(in_check: Fleet, results: Any, status: str) -> None:
    in_check.checked(results)
    assert (in_check.advice.status, in_check.n0.pending_check) == (status, None)


def test_a_replacement_ends_the_check_of_a_suspect(in_check: Fleet) -> None:
    in_check.busy = {"n0"}
    in_check.look()
    assert in_check.n0.pending_check is None


def test_jobs_that_fail_everywhere_cordon_nothing() -> None:
    fleet = Fleet()
    for job in "abc":
        for name in fleet.nodes:
            fleet.blame(job, cause="start_timeout", blamed_node=name)
    assert not fleet.cordoned


def test_suspects_of_one_pass_leave_two_nodes() -> None:
    fleet = Fleet()
    fleet.incidents = [failure(f"{job}-{name}", blamed_node=name) for job in "ab" for name in fleet.nodes]
    fleet.look()
    assert fleet.cordoned == ["n0"]


@pytest.mark.parametrize("by", ["time", "uncordon"])
def test_a_suspect_returns_without_its_strikes(by: str) -> None:
    fleet = Fleet()
    fleet.blame("a", "b")
    assert fleet.advice.why == "2 different jobs failed on it."
    assert "in 10 min" in fleet.advice.next_step
    fleet.look(PROBATION_S - 1)
    assert fleet.n0.pending_check is None
    if by == "time":
        fleet.look()
        fleet.checked(PASSED)
    else:
        fleet.ask(operator_requests.uncordon_node, False)
    fleet.blame("c")
    assert (fleet.advice.status, fleet.now - fleet.advice.since <= 2) == ("healthy", True)


@pytest.mark.parametrize(("restarting", "cordoned"), [(["n0"], ["n0"]), (["n0", "n1", "n2"], [])], ids=["one node", "all of Ray"])
def test_three_restarts_in_ten_minutes(restarting: list[str], cordoned: list[str]) -> None:
    fleet = Fleet()
    for start in range(3):
        assert not fleet.cordoned
        fleet.nodes |= {name: replace(fleet.nodes[name], id=f"{name}-{start}") for name in restarting}
        fleet.look(200)
    assert fleet.cordoned == cordoned


def test_a_sweep_of_one_crashing_program_cordons_nothing() -> None:
    fleet = Fleet()
    fleet.incidents = [failure(f"{job}-{name}", blamed_node=name) for job in "ab" for name in fleet.nodes]
    fleet.look(bundles={incident.job_id: "the same" for incident in fleet.incidents})
    assert not fleet.cordoned
