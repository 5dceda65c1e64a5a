"""The job list and the node pages, over a simulated cluster."""

import html
import re
from dataclasses import replace
from typing import Any

import httpx
import pytest
from markupsafe import Markup

from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.rules.plan import NodePlan, NodePlanInput, plan_nodes
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.pages.histories import store_trained_job
from tests.orchestrator import make
from tests.orchestrator.nodes.fleet import fault
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster
from workers.contract.health import GpuUsage, HealthReport, Usage

HOSTILE = '"><img src=x onerror=alert(1)>'


@pytest.fixture
def cluster() -> SimCluster:
    return SimCluster(SimClock(), Dice(1, faults=False), nodes=3)


def visible_text(answer: httpx.Response, status: int = 200) -> str:
    assert answer.status_code == status, answer.text
    return Markup(answer.text.replace("<", " <")).striptags()


def find_link(answer: httpx.Response, words: str) -> str:
    return html.unescape(re.findall(rf'href="([^"]*)"[^>]*>{words}', answer.text)[0])


def report_node_fault(server: Running, listed: Any, name: str, **texts: str) -> None:
    store, reports = server.control.store.nodes, {name: HealthReport((replace(fault(), **texts),), "", 0)}
    store.save(plan_nodes(NodePlanInput(store.records(), listed, reports=reports), server.control.clock.now()), None)


def test_an_empty_cluster_says_so(visitor: Visitor) -> None:
    assert "No jobs yet" in visible_text(visitor.get("/jobs"))
    assert "No node has joined" in visible_text(visitor.get("/nodes"))
    assert visitor.get("/nodes/nowhere").status_code == 404


def test_filters_hold_across_pages(server: Running, visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("api.pages.routes.job_list.PAGE_SIZE", 2)
    for name, team in [("r&d-0", "a"), ("r&d-1", "a"), ("r&d-2", "a"), ("r&d-3", "b"), ("other-4", "a"), ("r&d-5", "a")]:
        server.submit(name=name, labels={"team": team}, resources={"nodes": 9})
    server.control.services.jobs.cancel("r&d-0")
    server.control.reconciler.once()
    first = visitor.get("/jobs", params={"q": "R&D", "label": "team=a"})
    pages = [first, visitor.get(find_link(first, "Next page")), visitor.get("/jobs?state=CANCELLED")]
    assert [re.findall(r"(?:r&d|other)-(\d)", visible_text(page).partition("Name or id")[2]) for page in pages] == [
        ["1", "2"],
        ["5", "0"],
        ["0"],
    ]
    assert all(words in visible_text(first) for words in ("2 of 4 jobs", "Needs 9 nodes", "position 2 in the queue"))
    assert "hides 6 jobs" in visible_text(visitor.get("/jobs?q=nothing"))
    assert "must be name=value" in visible_text(visitor.get("/jobs?label=team"))
    listed = server.http.get("/api/v1/jobs", params={"q": "R&D", "active_first": True}).json()["items"]
    assert [job["name"][-1] for job in listed] == [*"12350"]


@pytest.mark.parametrize(("loss", "warns"), [("2.5", False), ("NaN", True), ("inf", True)])
def test_a_diverged_loss_stands_out(server: Running, visitor: Visitor, loss: str, warns: bool) -> None:
    job = store_trained_job(server, metrics={"loss": float(loss)})
    for path in ("/jobs", f"/jobs/{job.id}"):
        assert (f"The loss is {loss}" in visible_text(visitor.get(path))) == warns


def test_sick_nodes_come_first(server: Running, visitor: Visitor, cluster: SimCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("api.pages.routes.nodes.PAGE_SIZE", 2)
    report_node_fault(server, cluster.nodes(), "node2")
    server.control.services.nodes.acting_for(make.ANN).cordon("node1", "new fan")
    first = visitor.get("/nodes")
    assert re.search("1 of 3 nodes needs you.*node2.*fell off the bus.*by KeepStep.*Reboot.*node1.*new fan.*by ann", visible_text(first))
    assert "node0" not in visible_text(first)
    assert "node0" in visible_text(visitor.get(find_link(first, "Next page")))
    assert set(re.findall(r"node\d", visible_text(visitor.get("/nodes?q=FAN")))) == {"node1"}
    assert "Needs you" in visible_text(visitor.get("/jobs"))


@pytest.mark.slow
def test_each_action_needs_a_reason_and_is_recorded(server: Running, visitor: Visitor) -> None:
    server.control.reconciler.once()
    events = {
        "cordon": "NodeCordoned",
        "drain": "NodeDraining",
        "check": "CheckRequested",
        "clear": "Cleared",
        "uncordon": "NodeUncordoned",
    }
    for action in events:
        assert "1 to 500 characters" in visible_text(visitor.submit(f"/nodes/node0/{action}", reason=" "), 422)
        done = visitor.submit(f"/nodes/node0/{action}", reason=f"time to {action}")
        assert f"time to {action}" in visible_text(visitor.get(done.headers["location"]))
    history = server.control.services.nodes.history("node0", 99)
    assert [event.reason for event in history if event.actor == "admin from 127.0.0.1"] == [*events.values()]


def test_the_breaker_is_reset_from_its_alarm(server: Running, visitor: Visitor) -> None:
    server.control.store.nodes.save(NodePlan(alarms={"breaker_since": 1.0}), None)
    assert "it has stopped cordoning" in visible_text(visitor.get("/nodes"))
    form = find_link(visitor.get("/nodes"), "Reset the breaker")
    assert [visitor.submit(form, reason=reason).status_code for reason in ("", "rule fixed")] == [422, 303]
    assert server.control.services.nodes.alarms().breaker_since is None


def test_hostile_text_stays_text(server: Running, visitor: Visitor, cluster: SimCluster) -> None:
    server.submit(name=HOSTILE, labels={"team": HOSTILE}, command=["train", "1000"])
    server.control.reconciler.once()
    evil = replace(make.node("evil"), name=f"/{HOSTILE}", labels={HOSTILE: HOSTILE})
    report_node_fault(
        server, [*cluster.nodes(), evil], evil.name, **dict.fromkeys(("type", "reason", "message", "remedy", "evidence"), HOSTILE)
    )
    answers = [visitor.get(path, params={"q": q, "label": q}) for path in ("/jobs", "/nodes") for q in ("", HOSTILE)]
    answers += [visitor.get(path) for path in ("/nodes/evil", "/nodes/evil/clear", find_link(answers[2], "Act"))]
    answers.append(visitor.submit("/nodes/evil/uncordon", reason=HOSTILE))
    answers.append(visitor.get(visitor.submit("/nodes/node0/cordon", reason=HOSTILE).headers["location"]))
    report_node_fault(server, [*(replace(make.node(f"n{n}"), name=f"n{n}") for n in range(20)), evil], evil.name)
    answers.append(visitor.get("/nodes"))  # with a map
    for answer in answers:
        assert ("<img" in answer.text, HOSTILE in html.unescape(answer.text)) == (False, True), answer.url


@pytest.mark.parametrize(
    ("state", "reason", "step", "shown"),
    [
        ("RUNNING", "Training", 1999, "99% · step 1,999 of 2,000 · 3.6 s/step"),
        ("RUNNING", "Training", None, "It has reported no steps."),
        ("RUNNING", "Unreachable", 0, "0% · step 0 of 2,000 · 3.6 s/step One; two."),
        ("FAILED", "UserError", 4000, "100% · step 4,000 of 2,000 One; two."),
        ("SUCCEEDED", "Completed", 2000, "Step 2,000"),
        ("CANCELLED", "Cancelled", None, "One; two."),
    ],
)
def test_a_row_shows_the_progress_or_the_reason(server: Running, state: str, reason: str, step: int | None, shown: str) -> None:
    store_trained_job(server, attempts=1, ranks=1, state=JobState(state), reason=reason, message="one; two", step=step)
    (cell,) = re.findall(r'<td class="prog">(.*?)</td>', server.http.get("/jobs").text, re.DOTALL)
    assert Markup(cell.replace("<", " <")).striptags() == shown


@pytest.mark.slow
def test_a_large_cluster_has_a_map_of_all_nodes_and_rows_for_the_sick(server: Running, visitor: Visitor) -> None:
    names = [f"n{number}" for number in range(128)]
    report_node_fault(server, [replace(make.node(name, gpus=8), name=name) for name in names], "n77")
    usage = {"n9": Usage(gpus=(GpuUsage(3, busy_percent=97, temperature_c=88),))}
    server.control.store.nodes.save_usage(usage, server.control.lease.require(), server.control.clock.now())
    page = visitor.get("/nodes").text
    assert re.findall(r'<li id="map/nodes/(\w+)"', page) == names
    assert re.findall(r'<tr id="/nodes/(\w+)"', page) == ["n77"]
    assert "GPU 3: 97%, 88 °C" in page
