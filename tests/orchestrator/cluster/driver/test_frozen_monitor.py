"""A node's monitor that stops answering is replaced, and the node has a warning meanwhile."""

import time
from unittest.mock import Mock

import pytest

from orchestrator.cluster.driver.monitors import SILENT, SILENT_S, MonitoredNode, MonitorSettings, RayMonitors
from workers.health.config_files import load_config

pytestmark = pytest.mark.slow


def test_a_frozen_monitor_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    frozen, kill, start_monitor = Mock(), Mock(), Mock()
    monkeypatch.setattr("ray.kill", kill)
    monkeypatch.setattr(RayMonitors, "_run", Mock())  # the test ticks in place of the thread
    monkeypatch.setattr(RayMonitors, "_start_monitor", start_monitor)
    settings = MonitorSettings(load_config(), "", {}, {}, {})
    node = MonitoredNode("gpu-1", "a", "", 1, 0, actor=frozen)
    watcher = RayMonitors(lambda: (0.0, []), Mock(), here=False)
    watcher._replace_nodes({node.node_id: node})

    watcher._tick(settings, time.monotonic())
    watcher._tick(settings, time.monotonic() + SILENT_S / 2)
    kill.assert_not_called()

    too_late = time.monotonic() + SILENT_S + 1
    watcher._tick(settings, too_late)
    kill.assert_called_once_with(frozen)
    assert [condition.type for condition in node.report.conditions] == [SILENT]

    watcher._tick(settings, too_late)
    start_monitor.assert_called_once_with(node, settings)
