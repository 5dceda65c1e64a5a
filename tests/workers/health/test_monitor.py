"""A whole monitor with its child processes, without Ray. Every shipped recording plays through it."""

import itertools
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keepstep.system.process_tree import list_descendants, read_process_state
from workers.contract.health import CheckLevel, CheckResult, CheckStatus, HealthReport, MonitorOrders
from workers.health.check_runner import CheckRunner
from workers.health.config_files import EXAMPLES, load_config, load_recording
from workers.health.monitor import NodeMonitor, idle_gpus
from workers.health.monitor_state import MonitorState, dump_monitor_state, load_monitor_state
from workers.health.recording import Recording, play_back_until
from workers.health.tracking import ConditionOnset, HealthState

CONFIG = load_config()
CLOCK = itertools.count(1e9, 5)
CONDITIONS_BY_RECORDING = {
    "healthy": {},
    "xid-79": {"XidNeedsReboot": "drain"},
    "xid-48": {"XidFatal": "drain"},
    "xid-94": {"XidApplication": "record"},
    "xid-13": {"XidApplication": "record"},
    "xid-63": {"XidHarmless": "record"},
    "xid-45": {"XidHarmless": "record"},
    "xid-999": {"XidUnknown": "warn"},
    "gpu-lost": {"GpuLost": "drain"},
    "power-cap": {},
    "overheating": {"GpuSlowdown": "cordon", "GpuHot": "warn"},
    "disk-full": {"DiskFull": "cordon", "DiskLow": "warn"},
    "read-only": {"DiskReadOnly": "drain"},
    "clock-off": {"ClockSkew": "cordon", "ClockDrift": "warn"},
    "wrong-results": {},
}


def eventually(check: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 60
    while not (result := check()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return result


def poll(monitor: NodeMonitor, recording: Recording | None) -> HealthReport:
    return monitor.poll(next(CLOCK), 0.0, recording).report


def recorded_conditions(report: HealthReport) -> dict[str, str]:
    """Leaves out the conditions of the machine that runs this test."""
    return {one.type: one.action for one in report.conditions if one.message.endswith("(recorded device)")}


@pytest.fixture(scope="module")
def monitor() -> Iterator[NodeMonitor]:
    with closing(NodeMonitor(CONFIG, "")) as monitor:
        yield monitor


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", sorted({path.stem for path in EXAMPLES.iterdir()} - {"nvml-hangs"}))
def test_each_shipped_recording_raises_its_conditions(monitor: NodeMonitor, name: str) -> None:
    recording = load_recording(EXAMPLES / f"{name}.yaml")
    eventually(lambda: poll(monitor, recording).settled)
    *_, report = (poll(monitor, recording) for _ in range(30))
    assert recorded_conditions(report) == CONDITIONS_BY_RECORDING[name]
    assert not any("unknown" in one.message for one in report.conditions)
    assert recorded_conditions(poll(monitor, None)) == {}


@pytest.mark.slow
def test_a_node_is_cordoned_only_while_nvml_hangs() -> None:
    hangs = load_recording(EXAMPLES / "nvml-hangs.yaml")
    with closing(NodeMonitor(replace(CONFIG, probe_timeout_seconds=0.5), "")) as monitor:
        assert eventually(lambda: recorded_conditions(poll(monitor, hangs)).get("GpuDriverHung")) == "cordon"
        cured = replace(hangs, frames=hangs.frames[:1])
        eventually(lambda: not recorded_conditions(poll(monitor, cured)))
        assert [gpu.power_w for gpu in poll(monitor, cured).usage.gpus] == [610, 625]


def test_a_drill_leaves_real_conditions_alone() -> None:
    real = HealthState(onsets={("RowRemapFailed", "GPU 1"): ConditionOnset(1.0, "", "real", "")})
    with closing(NodeMonitor(CONFIG, "", dump_monitor_state(MonitorState(real)))) as monitor:
        for recording in (load_recording(EXAMPLES / "healthy.yaml"), None):
            report = poll(monitor, recording)
            assert report.conditions[0].message == "real"
        assert "0000:3b:00" not in load_monitor_state(report.memory).recorded.slots


def test_a_hanging_child_ends_with_a_killed_monitor() -> None:
    program = (
        "from workers.health.child_client import ProbeProcess; c = ProbeProcess(); c.send('child.play', 0, True); print(flush=True); "
        "input()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        (child,) = list_descendants(parent.pid)
        parent.kill()
    eventually(lambda: read_process_state(child) in (None, "Z"))


@pytest.mark.slow
def test_a_recording_of_this_machine_can_be_played(tmp_path: Path) -> None:
    command = [str(Path(sys.executable).with_name("keepstep")), "node", "record", str(tmp_path / "node.yaml"), "--seconds", "0"]
    subprocess.run(command, check=True)
    reading = play_back_until(load_recording(tmp_path / "node.yaml"), 1e6).reading
    assert 0 < reading["host"][""]["memory_percent"] <= 100
    assert reading["disk"]["/dev/shm"]["read_only"] is False


@pytest.mark.parametrize(("visible", "expected"), [("", ["a", "d"]), ("1,3", ["d"]), ("a", ["a"])])
def test_checks_get_only_idle_gpus(visible: str, expected: list[str]) -> None:
    gpus = [{"uuid": "a"}, {"uuid": "b", "processes": 1}, {"uuid": "c", "memory_percent": 60}, {"uuid": "d"}, {"error": "GpuIsLost"}]
    gpus = [{"processes": 0} | gpu for gpu in (*gpus, {"uuid": "e", "mig": True}, {"uuid": "f", "exclusive": True})] + [{"uuid": "g"}]
    assert idle_gpus({"gpu": {str(index): gpu for index, gpu in enumerate(gpus)}}, visible, reserved=False) == expected


def test_a_failed_job_finds_a_new_xid_before_the_next_poll(monitor: NodeMonitor) -> None:
    recording = load_recording(EXAMPLES / "xid-79.yaml")  # its XID comes after one second
    eventually(lambda: monitor.poll(0.0, 0.0, recording).report.settled)
    fault = eventually(monitor.read_fault)
    assert (fault.is_fatal, fault.drill, "XID 79" in fault.text) == (True, "recorded_device", True)
    assert recorded_conditions(monitor.await_alert(0).report) == {"XidNeedsReboot": "drain"}

    monitor.poll(5.0, 0.0, recording, MonitorOrders(ignored=(("XidNeedsReboot", "GPU 1"),)))
    assert monitor.read_fault() is None
    assert monitor.await_alert(0) is None


@pytest.mark.parametrize(("use_gpus", "processes", "status"), [(True, 0, "passed"), (True, 1, "busy"), (False, 0, "busy")])
def test_a_check_passes_only_with_every_gpu(use_gpus: bool, processes: int, status: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(CheckRunner, "run", lambda *_: (CheckResult("gpu", CheckStatus.PASSED, ""),))
    with closing(NodeMonitor(CONFIG, "")) as monitor:
        monitor._real.latest = {"gpu": {"0": {"uuid": "a", "processes": 0}, "1": {"uuid": "b", "processes": processes}}}
        assert [result.status for result in monitor.check(CheckLevel.LOAD, use_gpus, offered_gpus=2)] == [status]
