"""Nodes that cannot get ready. A fault in the code ends the job. A fault of a node or of storage ends only this placement."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.workers.local_agents import led, local_spec
from tests.workers.make import GENERATION, NO_RESTORE, NOW, group, observe, outcome_of, recovery, spec, status
from workers.agent import node_setup
from workers.contract.messages import FailureClass, Outcome
from workers.policy.machine import decide_group
from workers.policy.model.states import Gathering, Launching, Need
from workers.policy.recovery.readiness import PROBLEM_REPORTS_S
from workers.preparation.context import UnusableJob
from workers.preparation.working_dir import prepare_working_dir

USER, NODE, UNKNOWN = FailureClass.USER, FailureClass.INFRASTRUCTURE, FailureClass.UNKNOWN


def unready(index: int, kind: FailureClass | None) -> Any:
    """An agent that reports a problem of this kind. None: it is not warm yet."""
    return status(index, ready=False) if kind is None else status(index, ready=False, problem="no", problem_kind=kind)


@pytest.mark.parametrize(
    ("nodes", "waited", "outcome", "reason", "blamed"),
    [
        pytest.param((status(0), unready(1, USER)), 1, Outcome.FAILED, "UserError", None, id="the code is at fault"),
        pytest.param(
            (unready(0, None), unready(1, USER)),
            1,
            Outcome.FAILED,
            "UserError",
            None,
            id="a fault of the code does not wait for other nodes",
        ),
        pytest.param(
            (status(0), replace(unready(1, NODE), user_refused=True)),
            1,
            Outcome.LOST,
            "UnixUserRefused",
            "n1",
            id="one node lacks the account",
        ),
        pytest.param((status(0), unready(1, NODE)), 1, Outcome.LOST, "CannotStart", "n1", id="a disk of one node"),
        pytest.param((unready(0, NODE), unready(1, NODE)), 1, Outcome.LOST, "CannotStart", None, id="storage of all"),
        pytest.param((status(0), unready(1, UNKNOWN)), 1, Outcome.LOST, "CannotStart", "n1", id="the launcher of one node"),
        pytest.param((unready(0, UNKNOWN), unready(1, UNKNOWN)), 1, Outcome.FAILED, "UserError", None, id="launchers of all"),
        pytest.param((unready(0, None), unready(1, UNKNOWN)), 1, None, "", None, id="the others may report the same"),
        pytest.param(
            (unready(0, None), unready(1, UNKNOWN)),
            PROBLEM_REPORTS_S + 1,
            Outcome.LOST,
            "CannotStart",
            "n1",
            id="the other nodes report nothing in time",
        ),
        pytest.param((unready(0, UNKNOWN),), 1, Outcome.LOST, "CannotStart", "n0", id="the only node: another may do better"),
        pytest.param((status(0), unready(1, None)), 601, Outcome.LOST, "CannotStart", "n1", id="one never warm"),
        pytest.param((unready(0, None), unready(1, None)), 601, Outcome.LOST, "CannotStart", None, id="none warm"),
    ],
)
@pytest.mark.parametrize("began_with", [None, recovery(blamed_node="n9")])
def test_a_failed_start_blames_the_code_one_node_or_no_node(
    nodes: Any, waited: float, outcome: Outcome | None, reason: str, blamed: str | None, began_with: Any
) -> None:
    """At the first start, and in the middle of a recovery: the next placement takes the blamed node last."""
    before = group(Gathering(NOW - waited, Need.LAUNCHERS), recovery=began_with, given=spec(nodes=len(nodes)))
    after = decide_group(before, observe(*nodes), NOW).group
    assert (outcome_of(after), after.ending.reason if after.ending else "") == (outcome, reason)
    if outcome is not None:
        (incident,) = after.history.incidents
        assert incident.action == ("relaunch" if outcome is Outcome.LOST else "stop")
        assert incident.blamed_node == (blamed or ("n9" if began_with else None))
        assert incident.blamed_node_name == blamed


def test_a_node_that_refuses_a_launch_is_blamed_once_the_others_have_stopped() -> None:
    refuses = status(1, ready=False, problem="GPU 1 is occupied", problem_kind=NODE, generation=GENERATION - 1, stopped=True)
    stopping = decide_group(group(Launching(NOW - 10), restore=NO_RESTORE), observe(status(0), refuses), NOW).group
    after = decide_group(stopping, observe(status(0, stopped=True), refuses), NOW + 100).group
    assert (after.ending.outcome, after.ending.reason) == (Outcome.LOST, "CannotStart")
    assert [(one.kind, one.cause, one.blamed_node) for one in after.history.incidents] == [(NODE, "cannot_start", "n1")]


def test_a_failed_first_start_is_charged_to_the_infrastructure_budget() -> None:
    after = decide_group(group(Gathering(NOW - 1, Need.LAUNCHERS)), observe(status(0), unready(1, NODE)), NOW).group
    assert [(f.kind, f.cause) for f in after.history.failures] == [(NODE, "cannot_start")]
    assert after.ending.message == 'node n1 cannot start the command: "no"'


@pytest.mark.parametrize(
    ("error", "times", "kind"),
    [
        pytest.param(OSError(5, "Input/output error"), 2, None, id="a passing I/O error"),
        pytest.param(OSError(5, "Input/output error"), 9, NODE, id="a lasting I/O error"),
        pytest.param(UnusableJob("no zip"), 1, USER, id="an unusable bundle"),
    ],
)
def test_a_working_directory_that_cannot_be_made_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, times: int, kind: FailureClass | None
) -> None:
    left = [error] * times

    def fails_at_first(*args: Any) -> Path:
        if left:
            raise left.pop()
        return prepare_working_dir(*args)

    monkeypatch.setattr(node_setup, "PREPARE_PAUSES_S", (0.01, 0.01))
    monkeypatch.setattr(node_setup, "prepare_working_dir", fails_at_first)

    async def run() -> None:
        async with led(local_spec(tmp_path / "storage")) as one:
            await one.until(lambda: one.agents[0].status().ready or one.agents[0].status().problem, checkpointing=False)
            reported = one.agents[0].status()
            assert (reported.ready, reported.problem_kind if reported.problem else None) == (kind is None, kind)

    asyncio.run(run())


@pytest.mark.parametrize(
    ("refusing", "facts", "started_at", "outcome"),
    [
        pytest.param(2, {}, None, Outcome.FAILED, id="a new job"),
        pytest.param(1, {}, None, Outcome.LOST, id="the mount of one node"),
        pytest.param(2, {}, NOW - 9, Outcome.LOST, id="this attempt has trained"),
        pytest.param(2, {"first_generation": 1}, None, Outcome.LOST, id="an earlier attempt has trained"),
        pytest.param(2, {"names_storage": False}, None, Outcome.LOST, id="the server's storage"),
    ],
)
def test_refused_storage_fails_only_a_new_job_whose_own_storage_refuses_all_nodes(
    refusing: int, facts: Any, started_at: float | None, outcome: Outcome
) -> None:
    nodes = [replace(unready(index, NODE), storage_refused=True) if index < refusing else status(index) for index in range(2)]
    given = replace(spec(nodes=2), **{"names_storage": True, "first_generation": 0} | facts)
    before = replace(group(Gathering(NOW - 1, Need.LAUNCHERS), given=given), started_at=started_at)
    assert decide_group(before, observe(*nodes), NOW).group.ending.outcome is outcome
