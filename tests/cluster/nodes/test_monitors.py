"""Node monitors in a real cluster, through the driver: they come back after kills with all that they knew, and end with their server."""

from __future__ import annotations

import shutil
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from keepstep.system.process_tree import read_process_state
from orchestrator.cluster.connection import RayCluster, connect_cluster
from orchestrator.cluster.driver import client
from orchestrator.cluster.monitor_client import MonitorClient, make_monitor_client
from orchestrator.cluster.processes import embedded_cluster
from orchestrator.settings import load_server_settings
from tests.cluster.conftest import SCRIPTS, wait_for
from workers.contract.health import CheckLevel, CheckStatus, Condition, HealthReport
from workers.health.config_files import EXAMPLES
from workers.system.processes import CLUSTER_MARK

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
NODES = ["local-1", "local-2", "local-3"]


class Installation:
    """Does with the port what a server does."""

    cluster: RayCluster
    monitors: MonitorClient

    def __init__(self, folder: Path) -> None:
        self.folder, self.memories = folder, dict[str, str]()

    @contextmanager
    def serving(self) -> Iterator[None]:
        home = embedded_cluster.EmbeddedCluster(self.folder, len(NODES))
        with connect_cluster(home, "test", self.folder / "driver.log", threading.Event()) as cluster:
            self.cluster = cluster
            self.monitors = make_monitor_client(cluster, load_server_settings(self.folder))
            wait_for("all nodes report", lambda: sorted(self.reports()) == NODES)
            yield

    def reports(self) -> dict[str, HealthReport]:
        self.cluster.nodes()  # the driver starts monitors only for the nodes of the server's last listing
        reports = self.monitors.reports(self.memories, {})
        self.memories |= {node: report.memory for node, report in reports.items()}
        return reports

    def fresh(self, node: str) -> HealthReport:
        """A report that was asked for after this call."""
        times = set()
        return wait_for("new reports", lambda: (one := self.reports().get(node)) and (times.add(one.at) or len(times) > 2) and one)

    def recorded(self, node: str) -> list[Condition]:
        return [one for one in self.fresh(node).conditions if "recorded device" in one.message]

    def play(self, node: str, example: str) -> None:
        shutil.copy(EXAMPLES / f"{example}.yaml", self.folder / "devices" / f"{node}.yaml")

    def monitor(self, node: str) -> psutil.Process:
        cluster = embedded_cluster.find_cluster(self.folder)
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                ours = "".join(process.cmdline()).startswith("ray::NodeMonitor") and process.environ().get(CLUSTER_MARK) == cluster.id
                if ours and f"--node-name={node}" in process.parent().cmdline():
                    return process
        raise AssertionError(f"{node} has no monitor")


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("state")
    (folder / "devices").mkdir()
    (folder / "storage").mkdir()
    (folder / "health.toml").write_text("poll_seconds = 0.2\nstart_delay_seconds = 0\nload_seconds = 0.5\n")
    yield Installation(folder)
    embedded_cluster.stop_cluster(folder)


def wait_until_gone(processes: list[psutil.Process]) -> None:
    wait_for("the processes end", lambda: all(read_process_state(process.pid) in (None, "Z") for process in processes))


def test_a_latched_condition_survives_every_kill_until_it_is_cleared(installation: Installation) -> None:
    with installation.serving():
        installation.play("local-2", "xid-79")
        (fault,) = wait_for("the fault", lambda: installation.recorded("local-2"))
        assert (fault.reason, fault.action, installation.recorded("local-1")) == ("Xid79", "drain", [])
        for victim in (lambda monitor: monitor, psutil.Process.parent):  # the monitor, then its raylet
            monitor = installation.monitor("local-2")
            family = [monitor, *monitor.children()]
            victim(monitor).kill()
            wait_until_gone(family)
            assert installation.recorded("local-2") == [fault]
        everyone = [process for monitor in map(installation.monitor, NODES) for process in (monitor, *monitor.children())]
    wait_until_gone(everyone)
    with installation.serving():
        assert installation.recorded("local-2") == [fault]
        assert fault not in installation.monitors.clear("local-2").conditions
        installation.monitor("local-2").kill()
        assert installation.recorded("local-2") == []  # although the new monitor reads the same line

        (installation.folder / "devices" / "local-1.yaml").write_text("- {at: 0, gpu: {0: {heat: 3}}}")
        assert any("'heat' is unknown" in one.message for one in installation.fresh("local-1").conditions)


def test_checks_find_the_node_that_gets_results_wrong(installation: Installation) -> None:
    installation.play("local-3", "wrong-results")
    with installation.serving():
        monitors = installation.monitors
        assert [one.name for one in monitors.check("local-3", CheckLevel.QUICK) if one.status is CheckStatus.FAILED] == ["matrix"]
        assert [one.status for one in monitors.check("no-such-node", CheckLevel.QUICK)] == [CheckStatus.UNKNOWN]
        installation.reports()
        results = monitors.check_network(NODES, [])
        assert [results[node].status for node in NODES] == ["passed", "passed", "failed"], results
        assert "wrong sum" in results["local-3"].message


def test_a_frozen_monitor_is_replaced(installation: Installation, monkeypatch: pytest.MonkeyPatch) -> None:
    def silent() -> list[str]:
        return [one.action for one in installation.reports()["local-1"].conditions if one.type == "MonitorSilent"]

    monkeypatch.setattr(client, "PROGRAM", ["-P", str(SCRIPTS / "impatient_driver.py"), str(installation.folder)])
    impatient = installation.folder / "impatient"
    with installation.serving():
        frozen = installation.monitor("local-1")
        frozen.send_signal(signal.SIGSTOP)
        installation.fresh("local-2")  # the others still report
        impatient.touch()
        assert wait_for("the warning", silent) == ["warn"]
        impatient.unlink()
        wait_for("a new monitor answers", lambda: not silent())
        with suppress(psutil.NoSuchProcess):
            frozen.resume()
        wait_until_gone([frozen])
