"""What the script and the browser do with forms and stale content."""

import pytest
from playwright.sync_api import expect

from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.api.conftest import TOKEN, Running
from tests.api.job_logs import Logs
from tests.browser import browser, log_in
from tests.orchestrator import make

pytestmark = pytest.mark.exhaustive
SPEC = "name: typed\ncommand: echo hello"


def test_enter_chooses_no_action_on_a_node(server: Running) -> None:
    node = make.node("a")
    server.control.store.nodes.save(plan_nodes(NodePlanInput({}, [node]), server.control.clock.now()), None)
    with browser(server.address, TOKEN) as page:
        page.goto(f"/nodes/{node.name}/act")
        page.evaluate("addEventListener('submit', event => { event.preventDefault(); window.isSent = true; })")
        page.get_by_label("Reason").fill("a test")

        page.keyboard.press("Enter")

        assert page.evaluate("window.isSent") is None


def test_a_typed_spec_outlasts_the_login(server: Running) -> None:
    with browser(server.address, TOKEN) as page:
        page.goto("/submit")
        page.get_by_label("Job spec in YAML").fill(SPEC)
        page.context.clear_cookies()
        page.get_by_role("button", name="Show the plan").click()
        with page.context.expect_page() as opened:
            page.get_by_role("link", name="Sign in in a new tab").click()
        log_in(opened.value, TOKEN)

        page.get_by_role("button", name="Show the plan").click()

        expect(page.get_by_role("region", name="Job spec in YAML")).to_contain_text("typed")


def test_back_after_a_submit_sends_nothing(server: Running) -> None:
    with browser(server.address, TOKEN) as page:
        page.goto("/submit")
        page.get_by_label("Job spec in YAML").fill(SPEC)
        page.get_by_role("button", name="Show the plan").click()
        page.get_by_role("button", name="the job").click()
        page.wait_for_url("/jobs/job-*")

        page.go_back()

        expect(page.get_by_role("heading", name="Submit a job")).to_be_visible()


def test_the_files_are_listed_again_when_the_job_ends(server: Running) -> None:
    logs = Logs(server)
    with browser(server.address, TOKEN) as page:
        page.goto(f"/jobs/{logs.id}/files")
        expect(page.get_by_role("link", name="List again")).to_be_visible()

        logs.end()

        expect(page.get_by_role("link", name="List again")).to_be_hidden()
