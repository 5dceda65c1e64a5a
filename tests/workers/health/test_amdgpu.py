"""The probe for AMD's GPUs reads the driver's files, and the shipped rules understand it."""

from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.system.accelerators import vendors
from keepstep.system.accelerators.vendors import AMD, NVIDIA
from workers.health import tracking
from workers.health.config_files import load_config
from workers.health.monitor import idle_gpus
from workers.health.probes import devices
from workers.health.probes.amdgpu import KFD, QUERIES, AmdGpuProbe, read_memory
from workers.health.signals import SIGNALS

DEVICE = {
    "config": "answers", "product_name": "AMD Instinct MI300X", "gpu_busy_percent": 97, "current_compute_partition": "SPX",
    "mem_info_vram_total": 200, "mem_info_vram_used": 2, "current_link_width": 16, "pcie_replay_count": 1,
    "hwmon/hwmon5/temp2_input": 70000, "hwmon/hwmon5/temp2_crit": 100000, "hwmon/hwmon5/temp3_input": 65000,
    "hwmon/hwmon5/temp3_crit": 85000, "hwmon/hwmon5/power1_input": 612000000, "ras/aca_umc": "ue: 2\nce: 9\nde: 0",
    "ras/aca_gfx": "ue: 1\nce: 0", "ras/gpu_vram_bad_pages": "0x00000001 : 0x00001000 : R\n0x00000002 : 0x00001000 : P",
}  # fmt: skip
SECOND_GPU = "sys/class/drm/renderD138/device"


def write(root: Path, files: dict[str, object]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A CPU and three GPUs, of which this container gets two. A process uses the first."""
    write(tmp_path / KFD, {"topology/nodes/0/gpu_id": 0, "topology/nodes/0/properties": "drm_render_minor 0"})
    for node in (2, 3, 10):
        properties = f"location_id {node << 8}\ndomain 0\ndrm_render_minor {128 + node}\nunique_id {node}"
        write(tmp_path / KFD / f"topology/nodes/{node}", {"gpu_id": 100 + node, "properties": properties})
        write(tmp_path / f"sys/class/drm/renderD{128 + node}/device", dict(DEVICE))
    write(tmp_path, {"dev/dri/renderD130": "", "dev/dri/renderD138": "", f"{KFD}/proc/7/vram_102": 1, f"{KFD}/proc/7/vram_110": 0})
    return tmp_path


def test_the_probe_reads_the_containers_gpus_from_sysfs(root: Path) -> None:
    reading = AmdGpuProbe(str(root))(False)
    assert reading["driver"] == {"": {"gpus": 2, "error": ""}}
    assert reading["gpu"]["1"] == {
        "pci": "0000:0a:00", "uuid": "GPU-000000000000000a", "name": "AMD Instinct MI300X", "busy_percent": 97, "memory_percent": 1,
        "processes": 0, "temperature_c": 70, "temperature_margin_c": 20, "power_w": 612, "ecc_uncorrected": 3, "retired_pages": 1,
        "retirement_pending": True, "pcie_lanes": 16, "pcie_replays": 1, "mig": False,
    }  # fmt: skip
    assert QUERIES.keys() <= SIGNALS["gpu"].keys()
    assert idle_gpus(reading, "", reserved=False, by_uuid=AMD.takes_uuids) == ["1"]
    assert read_memory(str(root))["0"] == {"uuid": "GPU-0000000000000002", "total": 200, "used": 2, "processes": {7: 1}}


def test_gpus_have_the_numbers_that_hip_gives_them(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ROCR_VISIBLE_DEVICES", "1")
    assert {index: gpu["pci"] for index, gpu in AmdGpuProbe(str(root))(False)["gpu"].items()} == {"0": "0000:0a:00"}


def test_partitions_are_left_alone(root: Path) -> None:
    write(root / SECOND_GPU, {"current_compute_partition": "CPX"})
    assert (idle_gpus(AmdGpuProbe(str(root))(False), "", reserved=True), list(read_memory(str(root)))) == ([], ["0"])


@pytest.mark.parametrize(
    ("file", "content", "polls", "conditions"),
    [
        (f"{SECOND_GPU}/config", b"\xff" * 64, 2, {"GpuLost"}),
        pytest.param(f"{SECOND_GPU}/config", b"\xff" * 64, 1, set(), id="a reset"),
        pytest.param(f"{SECOND_GPU}/config", b"\xff" * 4 + bytes(60), 9, set(), id="a virtual function"),
        (f"{SECOND_GPU}/ras/aca_umc", b"ue: 3\nce: 9\n", 1, {"EccUncorrected"}),
        pytest.param(f"{SECOND_GPU}/ras/aca_umc", b"ue: 2\nce: 99\n", 9, set(), id="corrected errors"),
        (f"{SECOND_GPU}/hwmon/hwmon5/temp3_input", b"85000", 9, {"GpuHot"}),
        (f"{KFD}/topology/nodes/10/gpu_id", b"0", 3, {"GpuCountLow"}),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
def test_the_shipped_rules_apply(root: Path, file: str, content: bytes, polls: int, conditions: set[str]) -> None:
    probe, state, rules = AmdGpuProbe(str(root)), tracking.HealthState(), load_config().rules
    for now in range(1000, 1005 + 5 * polls, 5):
        state = tracking.apply_poll(state, tracking.HealthPoll(now, "boot", now, probe(False), frozenset(), []), rules)
        (root / file).write_bytes(content)
    assert {one.type for one in tracking.list_conditions(state, rules)} - {"PageRetirementPending"} == conditions


def test_the_monitor_calls_the_probe_of_the_nodes_vendor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if Path("/", KFD).exists():
        pytest.skip("needs a machine without AMD's driver")
    monkeypatch.setattr(vendors, "VENDORS", (replace(NVIDIA, driver_files=()), replace(AMD, driver_files=(str(tmp_path),))))
    monkeypatch.setattr(devices, "WAIT_S", 60)
    device = devices.RealDevice(60)
    try:
        assert KFD in device.poll(0).reading["probe"]["gpus probe"]["error"]
    finally:
        device.close()
