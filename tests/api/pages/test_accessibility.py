"""With ugly data, every page has enough contrast, fits a phone and works by keyboard.

To look at the pages yourself, set SCREENSHOTS to an existing folder.
"""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from orchestrator.accounts.model import AuditRecord
from orchestrator.jobs.model.states import JobState
from orchestrator.nodes.rules.plan import NodePlan, NodePlanInput, plan_nodes
from tests.api.conftest import TOKEN, Running
from tests.api.pages.histories import add_capacity, store_events, store_trained_job
from tests.browser import NARROW, WIDE, browser, log_in, screenshots
from tests.orchestrator import make
from tests.orchestrator.nodes.fleet import fault
from tests.waiting import wait_for
from workers.contract.health import GpuUsage, HealthReport, Usage

pytestmark = pytest.mark.exhaustive
LONG_NAME = "llama_70b_continued_pretraining_lr3e4_warmup2000_seed17_final2"
LOW_CONTRAST = Path(__file__).with_name("contrast.js").read_text()
# Starts with all controls, and removes each one that gets the focus and shows it.
WATCH_FOCUS = """() => {
  const controls = (document.querySelector("dialog") ?? document).querySelectorAll("a, button, input, select, textarea, summary, pre");
  window.missed = new Set([...controls].filter((control) => control.checkVisibility() && control.tabIndex >= 0));
  addEventListener("keyup", ({ target }) => {
    if (getComputedStyle(target).outlineStyle !== "none") missed.delete(target);
  });
  return controls.length;
}"""


def find_accessibility_flaws(page: Page, name: str) -> Iterator[str]:
    if folder := os.environ.get("SCREENSHOTS"):
        screenshots(page, Path(folder), name)
    for width in (NARROW, WIDE):
        page.set_viewport_size({"width": width, "height": 900})
        page.clock.run_for(200)  # a chart follows the new width after 100 ms
        if page.evaluate("[...document.querySelectorAll('html, dialog')].some((box) => box.scrollWidth > box.clientWidth)"):
            yield f"{name} scrolls sideways at {width} px"
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            with suppress(AssertionError):  # the next line names the texts
                wait_for("charts have taken the new colors", lambda: not page.evaluate(LOW_CONTRAST), 5)
            yield from (f"{name}, {scheme}: contrast {text}" for text in page.evaluate(LOW_CONTRAST))
    for _ in range(2 * page.evaluate(WATCH_FOCUS)):
        page.keyboard.press("Tab")
        if not page.evaluate("missed.size"):
            return
    yield from (f"{name}: no visible focus on {html}" for html in page.evaluate("[...missed].map((control) => control.outerHTML)"))


def add_nodes(server: Running) -> None:
    """Save a sick node, one with a warning, a lost one, a cordoned one and some that are fine. Trip the circuit breaker."""
    store, now = server.control.store.nodes, server.control.clock.now()
    nodes = [replace(make.node(name, gpus=8, free_gpus=2), name=name) for name in (LONG_NAME, *(f"node-{n}" for n in range(6, 26)))]
    usage = Usage(40, 60, 900, tuple(GpuUsage(index, "NVIDIA H100", 14 * index, 80, 70, 600) for index in range(8)))
    sick = {LONG_NAME: (replace(fault(), since=now),), "node-6": (replace(fault("warn"), since=now),)}
    reports = {node.name: HealthReport(sick.get(node.name, ()), "", now) for node in nodes}
    for listed in (nodes, nodes[:-1]):
        store.save(plan_nodes(NodePlanInput(store.records(), listed, reports=reports), now), None)
    store.save(NodePlan(alarms={"breaker_since": now}), None)
    store.save_usage(dict.fromkeys(reports, usage), server.control.lease.require(), now)
    server.control.services.nodes.acting_for(make.ANN).cordon("node-7", LONG_NAME)


def add_team(server: Running, job_id: str) -> None:
    server.http.post("/api/v1/projects/vision", json={"quota": {"H100": 16, "any": 4}, "limit": 64, "weight": 2}).raise_for_status()
    server.http.post(
        "/api/v1/users", json={"name": f"{LONG_NAME}@example.com", "role": "submitter", "projects": ["vision", LONG_NAME]}
    ).raise_for_status()
    server.http.post(f"/api/v1/jobs/{LONG_NAME}0/cancel", headers={"KeepStep-Reason": LONG_NAME})
    text = "to make room, job-aaaaaaaaaaaa of project vision saves and waits, job-bbbbbbbbbbbb of project vision gives up a spare"
    server.control.store.audit.add(AuditRecord(server.control.clock.now(), "keepstep", "Preempting", job_id, "default", detail=text))


def populate_pages(server: Running) -> dict[str, str]:
    """Fill the server, and return the paths of its pages by name."""
    waiting = server.submit(name="never-started", resources={"nodes": 99})["id"]
    server.control.reconciler.once()
    add_nodes(server)
    job = store_events(
        server,
        store_trained_job(server, 300, text=LONG_NAME, metrics={"loss": math.nan}),
        ("StateNotSaved", f"A restart loses `{LONG_NAME}`", 0),
    ).id
    failed = store_trained_job(server, state=JobState.FAILED, message=LONG_NAME, ended_at=server.control.clock.now()).id
    add_team(server, job)
    add_capacity(server, 48, gpus=128, idle=28, cordoned=8)
    return {
        **{name: f"/{name}" for name in ("jobs", "nodes", "submit", "projects", "audit")},
        "usage": "/usage?group_by=label:team",
        "curves": f"/curves?job={job}&job={failed}&job={waiting}&metric={LONG_NAME}",
        **{name: f"/jobs/{job}/{name}" for name in ("incidents", "goodput", "spec", "ranks", "checkpoints", "events", "logs", "files")},
        "limit": f"/jobs/{job}/limit",
        "few-nodes": "/nodes?q=node-1",
        "node": f"/nodes/{LONG_NAME}",
        "job": f"/jobs/{job}?metric={LONG_NAME}",
        "incident": f"/jobs/{job}/incidents/1/1",
        "waiting": f"/jobs/{waiting}",
        "failed": f"/jobs/{failed}",
        "retry": f"/jobs/{failed}/retry",
        "missing": f"/jobs/{LONG_NAME}0",
    }


def test_every_page_is_accessible(server: Running) -> None:
    with browser(server.address) as page:
        page.clock.install(time=0)
        page.clock.pause_at(3600)  # no poll replaces a control while it is measured
        page.goto("/login")
        found = [*find_accessibility_flaws(page, "login")]
        log_in(page, TOKEN)
        for name in ("jobs", "nodes"):
            page.goto(f"/{name}")
            found += find_accessibility_flaws(page, f"no-{name}")
        paths = populate_pages(server)
        for name, path in paths.items():
            answer = page.goto(path)
            assert answer is not None
            assert answer.ok == (name != "missing"), name
            found += find_accessibility_flaws(page, name)
        for name, action in (("job", "Drill"), ("job", "Cancel"), ("failed", "Delete"), ("nodes", "Act on")):
            page.goto(paths[name])
            link = page.get_by_role("link", name=action).first
            link.press("Enter")
            expect(page.get_by_role("dialog")).to_be_visible()
            found += find_accessibility_flaws(page, f"dialog-{action.split()[0].lower()}")
            page.keyboard.press("Escape")
            expect(link).to_be_focused()
    assert not found, "\n".join(dict.fromkeys(found))
