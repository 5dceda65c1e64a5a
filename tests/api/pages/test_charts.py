"""What the charts show, and how they behave in a browser."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from api.pages.routes import job as routes
from orchestrator.costs.rules.prices import Price
from orchestrator.jobs.model.entities import Job
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.api.conftest import TOKEN, Running
from tests.api.pages import histories
from tests.api.pages.histories import LENGTH_S, STEPS, store_trained_job
from tests.api.pages.page_text import page_text, read_figure, read_traces
from tests.api.server_state import set_prices
from tests.browser import NARROW, WIDE, browser
from tests.orchestrator import make
from workers.contract.health import GpuUsage, Usage

HOSTILE = "<a href='https:evil.example'>x"
PLOT_ELEMENT = "document.querySelector('.js-plotly-plot')"


@pytest.fixture(autouse=True)
def _wait_for_slow_curves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "FIRST_WAIT_S", 20)


@pytest.fixture
def job(server: Running) -> Job:
    """Has two incidents, a metric with a hostile name, and two GPUs."""
    spec = make.spec(name=HOSTILE, command=[HOSTILE], labels={"team": HOSTILE}, resources={"nodes": 4, "gpus_per_node": 2})
    job = store_trained_job(server, ranks=2, text=HOSTILE, spec=spec)
    nodes, now = server.control.store.nodes, server.control.clock.now()
    nodes.save(plan_nodes(NodePlanInput({}, [make.node("a", gpus=2)]), now), None)
    gpus = (GpuUsage(0, None, 90, 50, 61, job_id=job.id), GpuUsage(1, None, 30, 50, 82, job_id=job.id))
    nodes.save_usage({"a": Usage(gpus=gpus)}, server.control.lease.require(), now)
    return job


@pytest.fixture
def tab(server: Running, job: Job, monkeypatch: pytest.MonkeyPatch) -> Iterator[Page]:
    """Shows the job to a reader far from UTC."""
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    with browser(server.address, TOKEN) as page:
        page.goto(f"/jobs/{job.id}")
        expect(page.get_by_text("Step time")).to_be_visible()
        yield page


def test_step_time_leaves_out_outages(server: Running, job: Job) -> None:
    traces = read_traces(server, f"/jobs/{job.id}")
    assert set(traces["Step time"]["y"]) == {LENGTH_S / STEPS}
    assert [at for at in traces["Step time"]["x"] if 0 < at - traces["marks"]["x"][0] < 36_000] == []


def test_the_reader_chooses_what_gpus_show(server: Running, job: Job) -> None:
    assert read_traces(server, f"/jobs/{job.id}?gpu=temperature")["heatmap"]["z"] == [[61], [82]]


def test_a_short_range_has_every_step(server: Running, job: Job) -> None:
    steps = read_traces(server, f"/jobs/{job.id}?since={job.created_at + 400}&until={job.created_at + 800}")["loss"]["customdata"]
    assert set(range(112, 223)) <= set(steps) < set(range(100, 240))


def test_nan_leaves_a_gap_and_is_named(server: Running) -> None:
    path = f"{store_trained_job(server).id}?metric=gpu"
    assert read_traces(server, f"/jobs/{path}")["gpu"]["y"][-1] is None
    assert "first near step 1,808" in page_text(server, path)


def test_curves_have_a_line_for_each_job(server: Running) -> None:
    first, second = (store_trained_job(server, 1, 2, name).id for name in ("first", "second"))
    traces = read_traces(server, f"/curves?job={first}&job={second}&x=time")
    assert {name: trace["x"][-1] for name, trace in traces.items()} == {"first": pytest.approx(1), "second": pytest.approx(1)}


def test_the_bars_of_usage_add_up_to_the_cost(server: Running, job: Job) -> None:
    set_prices(server, Price(gpu_hour=3))
    sums = {bar["name"]: sum(bar["y"]) for bar in read_figure(server, "/usage")["data"]}
    assert sums == pytest.approx({"Jobs": 582, "Lost to failures": 18})


@pytest.mark.exhaustive
def test_a_zoom_loads_the_range_under_the_pointer(tab: Page, job: Job) -> None:
    plot = tab.locator(".nsewdrag").first
    width = plot.bounding_box()["width"]
    plot.hover(position={"x": width / 2, "y": 90})
    tab.mouse.down()
    plot.hover(position={"x": width * 0.6, "y": 90}, force=True)
    tab.mouse.up()
    tab.wait_for_function(f"() => {PLOT_ELEMENT}.data[1].customdata[0] > 900")
    assert float(re.findall(r"since=([\d.]+)", tab.url)[0]) == pytest.approx(job.created_at + LENGTH_S, abs=120)
    plot.dblclick()
    expect(tab).to_have_url(f"/jobs/{job.id}")


@pytest.mark.exhaustive
def test_a_click_on_a_mark_opens_its_incident(tab: Page, job: Job) -> None:
    tab.locator(".point").last.hover(force=True)
    expect(tab.get_by_text("Click for details")).to_be_visible()
    tab.mouse.down()
    tab.mouse.up()
    expect(tab).to_have_url(f"/jobs/{job.id}/incidents/2/2")


@pytest.mark.exhaustive
def test_hostile_names_stay_text_in_charts(tab: Page, job: Job) -> None:
    chart = tab.locator("live-chart")
    tab.get_by_label("Metric").select_option(HOSTILE)
    expect(chart.get_by_text(HOSTILE)).to_be_visible()
    tab.goto(f"/curves?job={job.id}")
    expect(chart.get_by_text(HOSTILE)).to_be_visible()
    chart.hover()
    expect(chart.get_by_text(HOSTILE)).to_have_count(2)


@pytest.mark.exhaustive
def test_the_gpu_chart_follows_the_readers_choice(tab: Page) -> None:
    heat_map = f"{PLOT_ELEMENT}.data.find(trace => trace.type === 'heatmap')"
    expect(tab.locator(".heatmaplayer image")).to_be_visible()
    assert tab.evaluate(f"{heat_map}.z") == [[90], [30]]

    tab.get_by_label("GPUs").select_option("temperature")

    expect(tab.locator("#legend")).to_contain_text("95 °C")
    tab.wait_for_function(f"() => {heat_map}.z.join() === '61,82'")


@pytest.mark.exhaustive
def test_the_chart_stays_inside_its_place_through_resizes(tab: Page) -> None:
    def resize(width: int) -> None:
        tab.set_viewport_size({"width": width, "height": 900})
        tab.wait_for_function(f"() => Math.abs({PLOT_ELEMENT}._fullLayout.width - {PLOT_ELEMENT}.clientWidth) < 2")

    resize(NARROW)
    tab.get_by_label("Metric").select_option(HOSTILE)
    expect(tab.locator("live-chart").get_by_text(HOSTILE)).to_be_visible()
    resize(WIDE)

    assert tab.locator(".main-svg").first.bounding_box()["height"] <= tab.locator("live-chart").bounding_box()["height"]


def test_short_jobs_are_compared_in_minutes(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "LENGTH_S", 8 * 60)
    job = store_trained_job(server, attempts=1, ranks=2)

    assert read_traces(server, f"/curves?job={job.id}&x=time")[job.name]["x"][-1] == pytest.approx(8, abs=0.001)
