"""While nodes prepare, the group says so, books the time apart, and gives them more of it."""

from orchestrator.nodes.rules.suspects import gives_strike
from tests.workers.make import NOW, observe, spec, status
from workers.contract.group_spec import RuntimeSpec
from workers.contract.messages import Bucket, FailureClass, GroupPhase, Outcome
from workers.policy.accounting import build_timesheet
from workers.policy.machine import decide_group
from workers.policy.model.group import Group, new_group
from workers.policy.model.group_phase import describe_phase

PREPARING = {"ready": False, "generation": -1, "preparing": "installing 3 packages"}
PREPARED = PREPARING | {"preparing": ""}


def group_after(*turns: tuple[float, dict[str, object], dict[str, object]]) -> Group:
    """Each turn is (seconds since the start, status of node 0, status of node 1)."""
    group = new_group(spec(runtime=RuntimeSpec(inherit=True)), NOW)
    for seconds, first, second in turns:
        group = decide_group(group, observe(status(0, **first), status(1, **second)), NOW + seconds).group
    return group


def test_the_message_names_a_node_and_its_work() -> None:
    assert describe_phase(group_after((1, PREPARED, PREPARING))) == (GroupPhase.PREPARING, "node n1 is installing 3 packages")
    assert (
        describe_phase(group_after((1, PREPARING, PREPARING)))[1] == "node n0 is installing 3 packages, and 1 more node is not ready either"
    )
    assert describe_phase(group_after((1, PREPARING, PREPARING), (2, PREPARED, PREPARED)))[0] is GroupPhase.WARMING


def test_preparing_has_its_own_row_and_does_not_count_toward_start_s() -> None:
    group = group_after((2, PREPARING, PREPARING), (1000, PREPARED, PREPARING), (3002, PREPARED, PREPARED))
    sheet = build_timesheet(group, NOW + 3005)
    assert (group.ending, sheet.settled, sheet.pending) == (None, {Bucket.STARTUP: 2, Bucket.PREPARING: 3000}, Bucket.STARTUP)
    assert group_after((2, PREPARING, PREPARING), (4300, PREPARING, PREPARING)).ending.outcome is Outcome.LOST


def test_an_outage_of_the_index_makes_no_node_suspect() -> None:
    failed = PREPARING | {"problem": "no answer", "problem_kind": FailureClass.INFRASTRUCTURE}
    group = group_after((1, PREPARED | {"ready": True}, failed))
    (incident,) = group.history.incidents
    assert (group.ending.outcome, incident.cause, incident.blamed_node, gives_strike(incident)) == (
        Outcome.LOST,
        "cannot_prepare",
        "n1",
        False,
    )
