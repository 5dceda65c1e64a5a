"""A person runs a real job in chromium. The tests find things by their words and roles, as that person does."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.api.archives import zipped
from tests.browser import browser, log_in
from tests.cluster.conftest import SCRIPTS, Job, Server, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SPEC = """\
name: <b>climbs
framework: plain
command: [python, train.py]
working_dir: .
resources: {memory_gb: 1}
checkpoint: {every_steps: 10}
"""


def confirm_action(page: Page, link: str, button: str) -> None:
    page.get_by_role("link", name=f"{link}…").click()
    press(page, button)


def press(page: Page, button: str) -> None:
    with page.expect_navigation():
        page.get_by_role("button", name=button).click()


def confirm_plan(page: Page, server: Server) -> Job:
    press(page, "the job")  # start or queue
    return Job(server, page.url.rpartition("/")[2])


def log_in_and_submit(page: Page, server: Server) -> Job:
    page.goto("/")
    log_in(page, (server.state_dir / "token").read_text().strip())
    page.get_by_role("link", name="Submit a job").click()
    page.get_by_label("Job spec").fill(SPEC)
    code = zipped("train.py", (SCRIPTS / "climbs.py").read_text())
    page.get_by_label("Zip file").set_input_files({"name": "code.zip", "mimeType": "application/zip", "buffer": code})
    press(page, "Show the plan")
    return confirm_plan(page, server)


def numbers(pattern: str, text: str) -> list[float]:
    return [float(found.replace(",", "")) for found in re.findall(pattern, text, re.M)]


def loss(page: Page) -> float:
    return max(numbers(r"^Loss\s+([\d,.]+)", page.get_by_role("main").inner_text()), default=0)


def charted_steps(page: Page) -> list[float]:
    """Return the steps that the chart has drawn."""
    return page.evaluate("document.querySelector('.js-plotly-plot')?.data[1].customdata ?? []")


def open_tab(page: Page, name: str) -> None:
    page.get_by_role("navigation", name="This job").get_by_role("link", name=name).click()


def logged_steps(page: Page) -> list[float]:
    return numbers(r"step=(\d+) generation=1", page.get_by_role("log", include_hidden=True).inner_text())


def watch_new_steps(page: Page, log: Page, job: Job) -> None:
    """Wait until the loss, the curve and the log show a step that has not been made yet."""
    step = job.steps(0)[-1]
    wait_for("the loss moves", lambda: loss(page) > step)
    wait_for("the curve goes on", lambda: max(charted_steps(page), default=0) > step)
    wait_for("the log follows", lambda: max(logged_steps(log), default=0) > step)


def act_on_node(page: Page, node: str, action: str) -> None:
    page.get_by_role("navigation").get_by_role("link", name="Nodes").click()
    page.get_by_role("link", name=node, exact=True).first.click()
    page.get_by_role("link", name=f"{action}…", exact=True).click()
    page.get_by_label("Reason").fill("the fan rattles")
    press(page, action)


def test_open_pages_keep_updating_through_a_kill_and_a_server_restart(server: Server) -> None:
    with browser(str(server.http.base_url)) as page:
        job, main = log_in_and_submit(page, server), page.get_by_role("main")
        first = wait_for("a loss", lambda: loss(page))
        wait_for("the loss moves", lambda: loss(page) > first + 30)

        confirm_action(page, "Drill", "Inject the fault")
        log = page.context.new_page()
        log.goto(page.url)
        open_tab(log, "Incidents")
        expect(log.get_by_role("table", name="Incidents")).to_contain_text("state from memory")
        open_tab(log, "Log")
        watch_new_steps(page, log, job)
        assert charted_steps(page)[0] <= first, "the curve still begins before the drill"

        server.kill()
        expect(page.get_by_role("alert")).to_contain_text("No answer from the server")
        server.up(port=server.http.base_url.port)
        watch_new_steps(page, log, job)
        expect(page.get_by_text("No answer from the server")).to_be_hidden()
        steps = logged_steps(log)
        assert steps == list(range(int(steps[0]), int(steps[-1]) + 1)), "the log neither lost nor repeated a line"

        page.get_by_role("link", name="Cancel…").click()
        expect(page.get_by_role("dialog")).to_contain_text("saves the newest snapshot")
        page.keyboard.press("Enter")
        expect(page.get_by_role("dialog")).to_be_hidden()
        assert job.reasons().count("Requested") == 1, "Enter picks the safe choice, so the drill stays the only request"
        confirm_action(page, "Cancel", "Cancel the job")
        expect(main).to_contain_text("Cancelled at step")
        job.assert_nothing_left()

        node = job.wait_recovered(1)["blamed_node_name"]
        act_on_node(page, node, "Cordon")
        expect(main).to_contain_text("the fan rattles")
        assert server.get(f"/nodes/{node}")["wish"] == "cordoned"
        act_on_node(page, node, "Uncordon")


def test_submit_drill_cancel_and_retry_work_without_javascript(server: Server) -> None:
    with browser(str(server.http.base_url), script=False) as page:
        job, main = log_in_and_submit(page, server), page.get_by_role("main")
        wait_for("a checkpoint", lambda: job.items("checkpoints"))
        wait_for("a loss", lambda: page.reload() and loss(page))
        confirm_action(page, "Drill", "Inject the fault")
        job.wait_recovered(1)
        open_tab(page, "Incidents")
        page.get_by_role("table", name="Incidents").get_by_role("link").first.click()
        expect(main).to_contain_text("was back after")

        page.go_back()
        confirm_action(page, "Cancel", "Cancel the job")
        assert job.wait()["state"] == "CANCELLED"
        page.reload()
        confirm_action(page, "Retry", "Show the plan")
        (promised,) = numbers(r"Starts from\s+Step ([\d,]+)", main.inner_text())
        retry = confirm_plan(page, server)
        assert wait_for("a step", lambda: retry.steps(0))[0] == promised + 1
        confirm_action(page, "Cancel", "Cancel the job")
        assert retry.wait()["state"] == "CANCELLED"
