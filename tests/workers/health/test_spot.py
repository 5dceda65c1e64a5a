"""Spot notices, from a stand-in for the metadata services that insists on each cloud's headers."""

import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState, NodeState
from orchestrator.nodes.model.records import NodeRecord
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.orchestrator.make import NOW, node
from tests.workers.health.metadata import Metadata, metadata
from workers.contract.health import HealthReport, SpotNotice
from workers.health.probes import spot


def wait_for_more_polls(service: Metadata) -> None:
    wanted, deadline = service.requests + 5, time.monotonic() + 30
    while service.requests < wanted:
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize(("cloud", "seconds"), [("aws", 120), ("google", 30), ("azure", 30)])
def test_a_notice_is_found_and_outlasts_a_broken_service(cloud: str, seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spot, "POLL_S", 0.01)
    with metadata() as service, closing(spot.SpotWatcher(cloud, service.url)) as watcher:
        wait_for_more_polls(service)
        assert watcher.notice() is None
        service.ends_at = ends_at = time.time() + seconds
        wait_for_more_polls(service)
        service.broken = True
        wait_for_more_polls(service)
        notice = watcher.notice()
    assert notice is not None
    assert cloud in notice.text.lower()
    assert time.time() + notice.left_s == pytest.approx(ends_at, abs=10)


@pytest.mark.parametrize(
    ("name", "text", "cloud"),
    [
        ("sys_vendor", "Amazon EC2", "aws"),
        ("product_name", "Google Compute Engine", "google"),
        ("chassis_asset_tag", spot.AZURE_TAG, "azure"),
        ("sys_vendor", "Microsoft Corporation", None),
    ],
)
def test_the_firmware_names_the_cloud(tmp_path: Path, name: str, text: str, cloud: str | None) -> None:
    (tmp_path / name).write_text(f"{text}\n")
    assert spot.detect_cloud(tmp_path) == cloud


def test_notices_drain_any_number_of_nodes_until_these_are_gone() -> None:
    nodes, records = [node(f"n{number}") for number in range(4)], dict[str, NodeRecord]()

    def plan_with_notice(notice: SpotNotice | None, now: float) -> list[tuple[DesiredNodeState, float | None]]:
        plan = plan_nodes(NodePlanInput(records, nodes, reports={n.name: HealthReport((), "", now, notice=notice) for n in nodes}), now)
        assert not plan.alarms
        records.update({change.record.name: change.record for change in plan.changes})
        return [(n.desired, n.deadline) for n in apply_cordons(ClusterView((), {}, {}, tuple(nodes)), records, now).nodes or ()]

    assert (
        plan_with_notice(SpotNotice("it ends", 120), NOW) == plan_with_notice(None, NOW + 5) == [(DesiredNodeState.DRAINING, NOW + 120)] * 4
    )
    nodes[0] = replace(nodes[0], state=NodeState.UNREACHABLE)
    assert plan_with_notice(None, NOW + 121)[:2] == [(DesiredNodeState.SCHEDULABLE, None), (DesiredNodeState.DRAINING, NOW + 120)]
    assert plan_with_notice(None, NOW + 200) == [(DesiredNodeState.SCHEDULABLE, None)] * 4
