"""The dashboard and the alerts of deploy/grafana work with the metrics that a server really has."""

import json
import math
import re
import shutil
import socket
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from orchestrator.costs.rules.prices import Price
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.api.conftest import NoCluster, serving
from tests.api.server_state import set_prices
from tests.deploy import simulated_server
from tests.orchestrator import make
from tests.orchestrator.database.values import full_step, new_job, submitted
from tests.orchestrator.nodes.fleet import Fleet, fault

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "deploy" / "grafana"
DASHBOARD = json.loads((FOLDER / "dashboard.json").read_text())
RULES = yaml.safe_load((FOLDER / "alerts.yaml").read_text())["groups"][0]["rules"]
README = (FOLDER / "README.md").read_text()
QUERIES = {f"{panel['title']} {target['refId']}": target for panel in DASHBOARD["panels"] for target in panel["targets"]}
EXPRESSIONS = {name: query["expr"] for name, query in QUERIES.items()} | {rule["alert"]: rule["expr"] for rule in RULES}
TARGET_LABELS = {"job", "instance"}  # Prometheus adds them
needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="no promtool on PATH; Debian's package prometheus has it")
needs_prometheus = pytest.mark.skipif(shutil.which("prometheus") is None, reason="no prometheus on PATH; Debian has a package")


def expand_variables(expression: str, interval: str = "5m") -> str:
    """Replace Grafana's variables."""
    for name, text in {"$job": "keepstep", "$__interval": interval, "$__rate_interval": interval, "$__range": "1h"}.items():
        expression = re.sub(re.escape(name) + r"\b", text, expression)
    assert "$" not in expression
    return expression


@pytest.fixture(scope="module")
def metrics(tmp_path_factory: pytest.TempPathFactory, upgraded: Path) -> dict[str, dict[str, set[str]]]:
    """The values of each label of each metric."""
    folder = tmp_path_factory.mktemp("server")
    found: dict[str, dict[str, set[str]]] = {"up": {}}
    with serving(folder, upgraded, NoCluster()) as server:
        store, fleet = server.control.store, Fleet()
        store.add_job(new_job(0), submitted(new_job(0)), None, "h")
        store.save_update(full_step(store.add_job(new_job(1), submitted(new_job(1)), None, "h")[0]), server.control.lease.require())
        fleet.report(fault())
        del fleet.nodes["n0"]
        store.nodes.save(fleet.run_pass(), None)  # a node that is sick and lost
        store.nodes.save(plan_nodes(NodePlanInput(store.nodes.records(), [make.node("busy")]), 0), None)
        store.nodes.save_usage({"busy": simulated_server.busy_gpu(new_job(1).id)}, server.control.lease.require(), 0)
        set_prices(server, Price(gpu_hour=3))
        text = server.http.get("/metrics").text
    for sample in (sample for family in text_string_to_metric_families(text) for sample in family.samples):
        labels = found.setdefault(sample.name, defaultdict(set))
        for label, value in sample.labels.items():
            labels[label].add(value)
    return found


@pytest.mark.parametrize("name", EXPRESSIONS)
def test_metrics_and_labels_exist(metrics: dict[str, dict[str, set[str]]], name: str) -> None:
    expression = EXPRESSIONS[name]
    selectors = re.findall(r"\b(keepstep_\w+|up)\b(?:\{(.*?)\})?", expression)
    assert selectors
    for metric, conditions in selectors:
        assert metric in metrics
        for label, values in re.findall(r'(\w+)[=!]~?"(.*?)"', conditions):
            matched = [any(re.fullmatch(value, known) for known in metrics[metric].get(label, ())) for value in values.split("|")]
            assert label in TARGET_LABELS or all(matched), f"{metric}{{{label}}}"
    known = TARGET_LABELS.union(*(metrics[metric] for metric, _ in selectors))
    grouped = {label for labels in re.findall(r"\b(?:by|on) \((.*?)\)", expression) for label in labels.split(", ") if label}
    assert grouped <= known
    shown = set(re.findall(r"\{\{(\w+)\}\}", QUERIES[name]["legendFormat"])) if name in QUERIES else set()
    assert shown <= grouped | {"instance"}
    if "histogram_quantile" in expression:
        assert "le" in grouped
        assert all(metric.endswith("_bucket") for metric, _ in selectors)


def test_the_readme_explains_every_alert() -> None:
    explained = dict(re.findall(r"^\| `(KeepStep\w+)` \| (\w+) \|", README, re.MULTILINE))
    assert explained == {rule["alert"]: rule["labels"]["severity"] for rule in RULES}


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["alert"])
def test_alerts_name_a_section_of_the_guide(rule: dict[str, Any]) -> None:
    path, _, anchor = rule["annotations"]["runbook"].partition("#")
    titles = re.findall(r"^#+ (.*)", (ROOT / path).read_text(), re.MULTILINE)
    assert not anchor or anchor in {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def promtool(*arguments: str | Path) -> None:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


@needs_promtool
def test_rules_and_panels_parse(tmp_path: Path) -> None:
    promtool("check", "rules", FOLDER / "alerts.yaml")
    panels = [{"record": f"panel:{number}", "expr": expand_variables(target["expr"])} for number, target in enumerate(QUERIES.values())]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": panels}]}))
    promtool("check", "rules", tmp_path / "panels.yaml")


@pytest.mark.exhaustive
@needs_promtool
def test_alerts_fire_when_they_should() -> None:
    promtool("test", "rules", Path(__file__).with_name("alerts.test.yaml"))


def check_panel(folder: Path, query: str, series: dict[str, str], expected: dict[int, dict[str, int]]) -> None:
    """Evaluate a panel over ``series``, one value a minute. ``expected``: minute -> labels -> value, without zeros."""
    data = [{"series": name.replace("{", '{job="keepstep", '), "values": values} for name, values in series.items()]
    expression = f"({expand_variables(QUERIES[query]['expr'])}) != 0"
    checks = [
        {
            "expr": expression,
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": labels, "value": value} for labels, value in seen.items()],
        }
        for minute, seen in expected.items()
    ]
    (folder / "tests.yaml").write_text(yaml.safe_dump({"tests": [{"interval": "1m", "input_series": data, "promql_expr_test": checks}]}))
    promtool("test", "rules", folder / "tests.yaml")


@needs_promtool
def test_a_restart_of_the_server_shows_no_failures(tmp_path: Path) -> None:
    series = {'keepstep_failures_total{instance="a", cause="hang", class="infrastructure"}': "7+0x12 _x2 0+0x20"}
    check_panel(tmp_path, "Failures A", series, {minute: {} for minute in range(5, 35, 2)})


@contextmanager
def prometheus(folder: Path, keepstep: str, token: str) -> Iterator[httpx.Client]:
    """Run Prometheus with the configuration of the README, but faster and on other ports."""
    config = yaml.safe_load(re.search(r"```yaml\n(.*?)```", README, re.DOTALL)[1])  # type: ignore[index]
    (folder / "token").write_text(token)
    (folder / "keepstep-alerts.yaml").write_text((FOLDER / "alerts.yaml").read_text())
    (scrape,) = config["scrape_configs"]
    config["global"] = {"evaluation_interval": "1s"}
    scrape |= {"scrape_interval": "1s", "scrape_timeout": "1s", "static_configs": [{"targets": [keepstep]}]}
    scrape["authorization"]["credentials_file"] = str(folder / "token")
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    options = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={address}"]
    with (folder / "log").open("w") as log, subprocess.Popen(["prometheus", *options], stdout=log, stderr=log) as process:
        try:
            with httpx.Client(base_url=f"http://{address}/api/v1", trust_env=False, timeout=10) as client:
                yield client
        finally:
            process.kill()


def wait_for(seen: Callable[[], Any]) -> None:
    until = time.monotonic() + 60
    while True:
        try:
            if seen():
                return
        except httpx.TransportError:
            pass  # Prometheus is still starting
        assert time.monotonic() < until
        time.sleep(0.2)


@pytest.mark.exhaustive
@needs_prometheus
def test_every_panel_shows_data_in_a_real_prometheus(tmp_path: Path) -> None:
    database = f"sqlite:///{tmp_path / 'keepstep.db'}"
    simulated_server.fill(database, ended=5, running=5, pending=5)
    began = time.time()
    with (
        simulated_server.serving(database, tmp_path) as server,
        prometheus(tmp_path, f"127.0.0.1:{server.port}", simulated_server.TOKEN) as client,
    ):

        def has_data(expression: str) -> bool:
            answer = client.get("/query_range", params={"query": expression, "start": began, "end": time.time(), "step": 1}).json()
            assert answer["status"] == "success", answer
            return any(not math.isnan(float(value)) for series in answer["data"]["result"] for _, value in series["values"])

        wait_for(lambda: client.get("/rules").is_success)  # it answers 503 while it starts
        wait_for(lambda: has_data("keepstep_checkpoints"))
        time.sleep(3)  # so that Prometheus knows the time before the first failure
        server.add_node_warning()
        server.start_reconciler()
        server.report_failures()
        for name, query in QUERIES.items():
            print(name)  # the last one names the empty panel
            wait_for(partial(has_data, expand_variables(query["expr"], "3s")))
        rules = client.get("/rules").json()["data"]["groups"][0]["rules"]
    assert {rule["name"]: rule["health"] for rule in rules} == {rule["alert"]: "ok" for rule in RULES}
