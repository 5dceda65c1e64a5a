"""What probes read from NVML, /proc, /sys, file systems and the kernel log."""

import json
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from keepstep.system.process_tree import list_children
from tests.freezer import Freezer
from workers.health.child_client import IsolatedProbe, ProbeProcess
from workers.health.probes.devices import parse_kmsg
from workers.health.probes.host import HostProbe
from workers.health.probes.nvml import QUERIES
from workers.health.signals import SIGNALS
from workers.health.tracking import KernelLogLine


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_gpus_are_read_through_nvidias_binding(tmp_path: Path) -> None:
    subprocess.run(["cc", "-shared", "-fPIC", "-o", tmp_path / "libnvidia-ml.so.1", Path(__file__).with_name("nvml_library.c")], check=True)
    readings = []
    with closing(ProbeProcess({"LD_LIBRARY_PATH": str(tmp_path)})) as child:
        for release in (False, True, False):
            child.send("probes.nvml.read_gpus", release)
            readings.append(child.result(60))
    works = {
        "pci": "0000:3b:00", "uuid": "GPU-1234", "name": "H100", "recovery_action": 2, "busy_percent": 97, "memory_percent": 25,
        "processes": 0, "temperature_c": 60, "power_w": 612, "slowdown_bits": 4, "ecc_uncorrected": 7, "sram_worn_out": True,
        "remap_pending": True, "remap_failed": False, "pcie_lanes": 16, "pcie_replays": 1, "nvlinks": 17, "fabric_state": 3,
        "fabric_failed": True, "mig": False, "exclusive": True,
    }  # fmt: skip
    assert readings[0]["gpu"] == {"0": works, "1": {"error": "GpuIsLost"}, "2": {"error": "Unknown"}}
    assert [one["gpu"]["0"]["pcie_replays"] for one in readings] == [1, 1, 2]  # the library counts there how often it was opened
    assert QUERIES.keys() <= SIGNALS["gpu"].keys()


def test_a_probe_counts_failures_and_leaves_no_process() -> None:
    before, probe = set(list_children()), IsolatedProbe(timeout_s=0)
    for count in (1, 2):
        assert (probe.read(0, "child.play", {}, True), probe.status["timeouts"]) == ({}, count)
    assert (probe.read(60, "probes.host.read_disks", None), probe.status["failures"], probe.status["timeouts"]) == ({}, 3, 0)
    assert set(list_children()) <= before


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text + "\n")


def process_in_disk_sleep(pid: int, switches: int, parent: int = 1) -> dict[str, str]:
    fields = f"Pid:\t{pid}\nPPid:\t{parent}\nShdPnd:\t0000000000000000\nvoluntary_ctxt_switches:\t{switches}"
    return {f"proc/{pid}/status": f"Name:\tdd\nState:\tD (disk sleep)\n{fields}"}


def test_the_host_probe_reports_a_process_that_survives_sigkill(freezer: Freezer) -> None:
    with subprocess.Popen(["sleep", "60"]) as process:
        freezer.freeze(process.pid)
        process.kill()
        probe = HostProbe()
        probe(now=0)
        host = probe(now=60)["host"][""]
        freezer.thaw()
    assert (host["killed_process"], host["killed_seconds"]) == (f"sleep (pid {process.pid})", 60)


def test_the_host_probe_reads_cpu_memory_stuck_processes_and_links(tmp_path: Path) -> None:
    write(tmp_path, {"proc/stat": "cpu 10 0 0 10 0 0 0 0 0 0", "proc/meminfo": "MemTotal: 200 kB\nMemAvailable: 50 kB"})
    write(tmp_path, process_in_disk_sleep(5, 1, parent=2) | process_in_disk_sleep(6, 1) | process_in_disk_sleep(7, 1))
    write(tmp_path / "sys/class/net", {"eth0/device": "", "eth0/operstate": "down", "veth1/operstate": "down"})
    write(tmp_path / "sys/class/infiniband/mlx5_0/ports/1", {"state": "4: ACTIVE", "counters/link_downed": "2"})
    write(
        tmp_path / "sys/class/infiniband/mlx5_0/ports",
        {"1/rate": "2.5 Gb/sec (1X SDR)", "2/rate": "40 Gb/sec (4X QDR)", "2/state": "1: DOWN"},
    )
    probe = HostProbe(str(tmp_path))
    probe(now=0)
    write(tmp_path, {"proc/stat": "cpu 70 0 10 30 0 0 0 10 0 0"} | process_in_disk_sleep(6, 2))
    assert probe(now=300) == {
        "host": {
            "": {"memory_percent": 75, "cpu_percent": 80, "cpu_steal_percent": 10, "stuck_seconds": 300, "stuck_process": "dd (pid 7)"}
            | {"killed_seconds": 0, "killed_process": ""}
        },
        "link": {
            "eth0": {"kind": "ethernet", "up": 0},
            "mlx5_0 port 1": {"kind": "infiniband", "up": 1, "outages": 2, "rate": 2.5},
            "mlx5_0 port 2": {"kind": "infiniband", "up": 0},
        },
    }


def test_a_real_file_system_fills_up_and_turns_read_only(tmp_path: Path) -> None:
    mount = f"mount -t tmpfs -o size=4m none {tmp_path}"
    if shutil.which("unshare") is None or subprocess.call(["unshare", "-rm", "sh", "-c", mount]):
        pytest.skip("needs mount namespaces")
    program = f"import json, workers.health.probes.host as host; print(json.dumps(host.read_disks({{'{tmp_path}': 'temporary'}})))"
    read = f'{sys.executable} -c "{program}"'
    script = f"{mount}; {read}; cat /dev/zero > {tmp_path}/big; mount -o remount,bind,ro {tmp_path}; {read}"
    lines = subprocess.check_output(["unshare", "-rm", "sh", "-c", script]).splitlines()
    disks = [json.loads(line)["disk"][str(tmp_path)] for line in lines]
    assert [(one["free_mb"], one["free_percent"], one["read_only"]) for one in disks] == [(4, 100, False), (0, 0, True)]


def test_kmsg_parsing_skips_continuation_lines_and_incomplete_records() -> None:
    records = b"4,339,5000000,-,caller=T1;NVRM: a;b\n SUBSYSTEM=pci\n6,340,7000000,c;\xff\n6,341,70"
    assert parse_kmsg(records, now=10) == [KernelLogLine(339, 5, "NVRM: a;b"), KernelLogLine(340, 3, "\ufffd")]
