"""The monitors of one machine's workers give one report."""

import pytest

from orchestrator.cluster.driver.monitors import NAME_SHARED, MonitoredNode, pass_on_faults, report_machine
from workers.contract.health import GpuUsage, HealthReport, Usage
from workers.health.config_files import load_config
from workers.health.monitor import list_all_conditions
from workers.health.monitor_state import MonitorState, add_conditions, dump_monitor_state, load_monitor_state, merge_usage
from workers.health.tracking import ConditionOnset, HealthState

RULES = load_config().rules
FAULT = next(name for name, rule in RULES.items() if rule.latch == "until_reboot")


def worker(node_id: str, is_sick: bool = False, boot: str = "first", at: float = 20) -> MonitoredNode:
    memory = MonitorState(HealthState(boot, onsets={(FAULT, "GPU 0"): ConditionOnset(1, "", "broken", "")} if is_sick else {}))
    return MonitoredNode(
        "gpu-1", node_id, "", 1, 0, report=HealthReport(list_all_conditions(memory, RULES), dump_monitor_state(memory), at), listed_at=10
    )


def test_a_fault_of_any_worker_is_reported_and_stored() -> None:
    report = report_machine([worker("a", is_sick=True), worker("b"), MonitoredNode("gpu-1", "starting", "", 1, 0)])
    assert ([one.type for one in report.conditions], report.settled) == ([FAULT], False)
    assert list_all_conditions(load_monitor_state(report.memory), RULES) == report.conditions


@pytest.mark.parametrize(("boot", "kept"), [("first", [FAULT]), ("second", [])])
def test_a_latched_fault_outlives_its_pod_but_not_a_reboot(boot: str, kept: list[str]) -> None:
    report = pass_on_faults(worker("a", is_sick=True).report, worker("b", boot=boot).report, RULES)
    assert [one.type for one in report.conditions] == kept


@pytest.mark.parametrize(("at", "found"), [(20, [NAME_SHARED]), (5, [])], ids=["both answer", "rebooted"])
def test_two_machines_with_one_name_get_a_warning(at: float, found: list[str]) -> None:
    assert [one.type for one in report_machine([worker("a", at=at), worker("b", boot="second")]).conditions] == found


def test_each_gpu_is_shown_once_with_its_job() -> None:
    samples = [Usage(gpus=(GpuUsage(0, uuid=uuid, job_id=job),)) for uuid, job in (("x", "job-a"), ("y", None), ("x", None))]
    assert merge_usage(samples).gpus == (GpuUsage(0, uuid="x", job_id="job-a"), GpuUsage(1, uuid="y"))


def test_the_first_gpus_of_two_pods_are_not_the_same() -> None:
    own, other = (
        dump_monitor_state(MonitorState(HealthState(slots=(pci,), onsets={(FAULT, "GPU 0"): ConditionOnset(1, "", "broken", "")})))
        for pci in "ab"
    )
    assert set(load_monitor_state(add_conditions(own, [other])).real.onsets) == {(FAULT, "GPU 0"), (FAULT, "GPU at b")}
