"""While nodes prepare, the group says so, books the time apart, and gives them more of it."""

from __future__ import annotations

from orchestrator.nodes.rules.suspects import gives_strike
from tests.workers.make import NOW, look, spec, status
from workers.contract.group_spec import RuntimeSpec
from workers.contract.messages import Bucket, FailureClass, GroupPhase, Outcome
from workers.policy.accounting import build_timesheet
from workers.policy.machine import decide_group
from workers.policy.model.group import Group, new_group
from workers.policy.model.group_phase import describe_phase

BUSY = {"ready": False, "generation": -1, "preparing": "installing 3 packages"}
IDLE = BUSY | {"preparing": ""}


def after(*turns: tuple[float, dict[str, object], dict[str, object]]) -> Group:
    group = new_group(spec(runtime=RuntimeSpec(inherit=True)), NOW)
    for seconds, first, second in turns:
        group = decide_group(group, look(status(0, **first), status(1, **second)), NOW + seconds).group
    return group


def test_the_message_names_a_node_and_its_work() -> None:
    assert describe_phase(after((1, IDLE, BUSY))) == (GroupPhase.PREPARING, "node n1 is installing 3 packages")
    assert describe_phase(after((1, BUSY, BUSY)))[1] == "node n0 is installing 3 packages, and 1 more node is not ready either"
    assert describe_phase(after((1, BUSY, BUSY), (2, IDLE, IDLE)))[0] is GroupPhase.WARMING


def test_preparing_has_its_own_row_and_does_not_count_toward_start_s() -> None:
    group = after((2, BUSY, BUSY), (1000, IDLE, BUSY), (3002, IDLE, IDLE))
    sheet = build_timesheet(group, NOW + 3005)
    assert (group.ending, sheet.settled, sheet.pending) == (None, {Bucket.STARTUP: 2, Bucket.PREPARING: 3000}, Bucket.STARTUP)
    assert after((2, BUSY, BUSY), (4300, BUSY, BUSY)).ending.outcome is Outcome.LOST


def test_an_outage_of_the_index_makes_no_node_suspect() -> None:
    failed = BUSY | {"problem": "no answer", "problem_kind": FailureClass.INFRASTRUCTURE}
    group = after((1, IDLE | {"ready": True}, failed))
    (incident,) = group.history.incidents
    assert (group.ending.outcome, incident.cause, incident.blamed_node, gives_strike(incident)) == (
        Outcome.LOST,
        "cannot_prepare",
        "n1",
        False,
    )
