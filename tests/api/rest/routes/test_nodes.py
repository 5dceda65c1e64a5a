"""Nodes over REST, in the command line, in the metrics and at the webhook."""

import json
from concurrent.futures import wait
from dataclasses import replace

import pytest

from keepstep import Client
from keepstep.client import ApiError
from orchestrator.nodes.rules.plan import NodePlan, NodePlanInput, plan_nodes
from orchestrator.notifications.service import NotificationDispatcher, TargetService
from tests.api.awkward_texts import LONG_MESSAGE, TERMINAL_ATTACK, control_characters
from tests.api.cli.calls import in_terminal, keepstep
from tests.api.conftest import Running
from tests.api.monitoring import Receiver, scrape
from tests.api.monitoring import receiver as receiver  # a fixture
from tests.orchestrator.nodes.fleet import fault
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster
from workers.contract.health import HealthReport


@pytest.fixture
def cluster() -> SimCluster:
    return SimCluster(SimClock(), Dice(1, faults=False), nodes=2)


def report_node0_fault(server: Running, cluster: SimCluster, **texts: str) -> None:
    store, reports = server.control.store.nodes, {"node0": HealthReport((replace(fault(), **texts),), "", 0)}
    store.save(plan_nodes(NodePlanInput(store.records(), cluster.nodes(), reports=reports), server.control.clock.now()), None)


def test_a_job_waits_for_a_cordon_and_says_so(server: Running) -> None:
    client, spec = Client(), {"command": ["train", "1000"], "resources": {"nodes": 2}}
    assert keepstep("node", "cordon", "node0", "-r", "new fan").returncode == 0
    job = server.submit(**spec)["id"]
    server.control.reconciler.once()
    for answer in (client.get(job), client.plan(server.spec(**spec))):
        assert answer["message"].startswith("node node0 is cordoned; needs 2 nodes")
    metrics = scrape(server)
    assert (
        metrics["keepstep_nodes", (("status", "cordoned"),)]
        == metrics["keepstep_node_cordoned", (("by", "person"), ("node", "node0"))]
        == 1
    )
    assert metrics["keepstep_longest_wait_seconds", ()] > 0
    assert keepstep("node", "uncordon", "node0", "-r", "done").returncode == 0
    server.control.reconciler.once()
    drain = server.http.post("/api/v1/nodes/node0/drain", json={"reason": "old disk"})
    assert (drain.status_code, drain.json()["status"], drain.json()["jobs"]) == (202, "draining", [job])
    history = [(event["reason"], event["message"]) for event in client.node("node0")["history"]]
    assert history == [("NodeCordoned", "new fan"), ("NodeUncordoned", "done"), ("NodeDraining", "old disk")]
    assert {event["actor"] for event in client.node("node0")["history"]} == {"admin from 127.0.0.1"}


def test_the_command_resets_the_breaker(server: Running) -> None:
    server.control.store.nodes.save(NodePlan(alarms={"breaker_since": 1.0}), None)
    assert keepstep("node", "reset-breaker", "-r", "false alarm").returncode == 0
    assert server.control.services.nodes.alarms().breaker_since is None


@pytest.mark.slow
def test_an_action_on_a_node_needs_a_reason_and_a_fitting_state(server: Running, cluster: SimCluster) -> None:
    report_node0_fault(server, cluster)
    cluster.down.add("node1")
    server.control.reconciler.once()
    no_reason = [{}, {"reason": " "}, {"reason": "x" * 501}, {"reason": "a\x1bb"}]
    for path, body, status, named in [
        *((f"node0/{verb}", body, 422, "reason") for verb in ("cordon", "uncordon", "drain", "check") for body in no_reason),
        ("node0/cordon", {"reason": "x", "actor": "KeepStep"}, 422, "actor"),
        ("node0/uncordon", {"reason": "x"}, 409, "node_unhealthy"),
        ("node1/check", {"reason": "x"}, 409, "node_not_checkable"),
        ("node9/drain", {"reason": "x"}, 404, "node_not_found"),
    ]:
        answer = server.http.post(f"/api/v1/nodes/{path}", json=body)
        assert (answer.status_code, named in answer.text) == (status, True), (path, body)
    assert "ALARM since" in keepstep("node", "list").stdout
    keepstep("node", "clear", "node1", "-r", "sold")
    assert [node["name"] for node in Client().nodes()] == ["node0"]


def test_a_server_without_ray_answers_from_the_database(server: Running, cluster: SimCluster) -> None:
    report_node0_fault(server, cluster)
    cluster.silent_until = float("inf")
    Client().cordon("node1", "new fan")
    assert [(node["status"], node["stale"]) for node in Client().nodes()] == [("drained", True), ("cordoned", True)]
    assert "cannot reach Ray" in keepstep("node", "list").stdout


@pytest.mark.parametrize("command", ["node list", "node get node0"])
def test_a_sick_node_is_explained_in_80_columns(server: Running, cluster: SimCluster, command: str) -> None:
    report_node0_fault(server, cluster, evidence=LONG_MESSAGE)
    shown = in_terminal(*command.split())
    assert max(map(len, shown.splitlines())) <= 80
    details = ["drained since ", "checks it under load", "Reboot the node.", "`keepstep node clear node0 -r REASON`"]
    for text in ["node0", "drained", "GPU 0 fell off the bus.", *details]:
        assert text in " ".join(shown.split())
    report_node0_fault(server, cluster, message=TERMINAL_ATTACK, remedy=TERMINAL_ATTACK, evidence=TERMINAL_ATTACK, type=TERMINAL_ATTACK)
    assert not control_characters(keepstep(*command.split()).stdout)
    assert json.loads(keepstep(*command.split(), "--json").stdout)


@pytest.mark.slow
def test_the_webhook_of_the_settings_hears_of_sick_and_lost_nodes(server: Running, cluster: SimCluster, receiver: Receiver) -> None:
    control, url = server.control, f"http://127.0.0.1:{receiver.server_port}/hook"
    targets = TargetService(control.store.outbox, control.services.targets._vault, control.clock, url, "https://head/")
    targets.save_setting()
    report_node0_fault(server, cluster)
    cluster.down.add("node1")
    control.reconciler.once()
    wait(NotificationDispatcher(control.store.outbox, targets, control.clock).once())
    (message,) = receiver.received
    assert [item["event"] for item in message["items"]] == ["NodeNeedsAction"] * 2
    assert "https://head/nodes/node0" in message["text"]
    with pytest.raises(ApiError, match="KEEPSTEP_WEBHOOK_URL"):
        Client().remove_target("webhook_url")
