"""Spot notices, from a stand-in for the metadata services that insists on each cloud's headers."""

import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from keepstep.system.accelerators.vendors import NVIDIA, GpuVendor
from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.model.node import DesiredNodeState, Node, NodeState
from orchestrator.nodes.model.records import NodeRecord
from orchestrator.nodes.rules.availability import apply_cordons
from orchestrator.nodes.rules.plan import NodePlanInput, plan_nodes
from tests.orchestrator.make import NOW, node
from tests.workers.health.metadata import Metadata, metadata
from workers.contract.health import CloudNotice, HealthReport
from workers.health.probes import spot


def wait_for_more_polls(service: Metadata) -> None:
    wanted, deadline = service.requests + 5, time.monotonic() + 30
    while service.requests < wanted:
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.mark.parametrize(("cloud", "seconds"), [("aws", 120), ("google", 30), ("azure", 30)])
def test_a_notice_is_found_and_outlasts_a_broken_service(cloud: str, seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spot, "POLL_S", 0.01)
    with metadata() as service, closing(spot.CloudNoticeWatcher(cloud, service.url)) as watcher:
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
    ("cloud", "event", "vendor", "seconds", "is_notice"),
    [
        ("google", "TERMINATE_ON_HOST_MAINTENANCE", NVIDIA, 3600, True),
        ("google", "TERMINATE_ON_HOST_MAINTENANCE", None, 60, True),
        ("google", "MIGRATE_ON_HOST_MAINTENANCE", None, 60, False),
        ("azure", "Reboot", None, 900, True),
        ("azure", "Redeploy", None, 600, True),
        ("azure", "Redeploy", None, 86_400, False),
    ],
)
def test_maintenance_that_soon_stops_the_machine_is_a_notice(
    cloud: str, event: str, vendor: GpuVendor | None, seconds: float, is_notice: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spot, "detect_vendor", lambda: vendor)
    with metadata() as service, httpx.Client(base_url=service.url, trust_env=False) as http:
        service.event = event
        service.ends_at = time.time() + seconds
        found = spot.CLOUDS[cloud](http)
    assert (found and found.at) == (pytest.approx(service.ends_at, abs=10) if is_notice else None)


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

    def plan_with_notice(notice: CloudNotice | None, now: float) -> list[tuple[DesiredNodeState, float | None]]:
        plan = plan_nodes(NodePlanInput(records, nodes, reports={n.name: HealthReport((), "", now, notice=notice) for n in nodes}), now)
        assert not plan.alarms
        records.update({change.record.name: change.record for change in plan.changes})
        return [(n.desired, n.deadline) for n in apply_cordons(ClusterView((), {}, {}, tuple(nodes)), records, now).nodes or ()]

    assert (
        plan_with_notice(CloudNotice("it ends", 120), NOW)
        == plan_with_notice(None, NOW + 5)
        == [(DesiredNodeState.DRAINING, NOW + 120)] * 4
    )
    nodes[0] = replace(nodes[0], state=NodeState.UNREACHABLE)
    assert plan_with_notice(None, NOW + 121)[:2] == [(DesiredNodeState.SCHEDULABLE, None), (DesiredNodeState.DRAINING, NOW + 120)]
    assert plan_with_notice(None, NOW + 200) == [(DesiredNodeState.SCHEDULABLE, None)] * 4


def plan_record(record: NodeRecord | None, worker: Node, notice: CloudNotice | None, now: float) -> NodeRecord:
    reports = {worker.name: HealthReport((), "", now, notice=notice)}
    plan = plan_nodes(NodePlanInput({worker.name: record} if record else {}, [worker], reports=reports), now)
    return next((change.record for change in plan.changes), record)


@pytest.fixture
def before_maintenance() -> NodeRecord:
    return plan_record(None, node("n0"), CloudNotice("maintenance", 3600), NOW)


@pytest.mark.parametrize(("left_s", "deadline"), [(30, NOW + 130), (3600, NOW + 3600)], ids=["a preemption", "a new monitor"])
def test_the_soonest_notice_sets_the_deadline(before_maintenance: NodeRecord, left_s: float, deadline: float) -> None:
    assert plan_record(before_maintenance, node("n0"), CloudNotice("it ends", left_s), NOW + 100).deadline == deadline


def test_a_node_that_rejoins_after_its_maintenance_takes_jobs(before_maintenance: NodeRecord) -> None:
    assert plan_record(before_maintenance, replace(node("n0"), id="rebooted"), None, NOW + 600).desired is DesiredNodeState.SCHEDULABLE
