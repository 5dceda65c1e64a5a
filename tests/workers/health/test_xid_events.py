"""A whole monitor in something like a pod: it has NVIDIA's driver, but no /dev/kmsg."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
PRELUDE = """
import os, time
from dataclasses import replace
from workers.health.probes import devices
from workers.health.config_files import load_config
from workers.health.admission import examine_machine
from workers.health.monitor import NodeMonitor

devices.WAIT_S = 60  # so that each poll has all answers
config = load_config()
rules = {name: replace(rule, quiet_seconds=0) for name, rule in config.rules.items() if name.startswith(("Xid", "KernelLog"))}
monitor = NodeMonitor(replace(config, rules=rules, cloud="none"), "")

def poll(events=""):
    with open(os.environ["XIDS"], "a") as file:
        print(events, file=file)
    *_, report = (monitor.poll(time.time()).report for _ in range(4))
    return {(one.type, one.subject, one.action) for one in report.conditions}, dict(one.split(": ", 1) for one in report.unavailable_checks)
"""


def run_in_pod(folder: Path, program: str, **variables: str) -> None:
    if not (shutil.which("cc") and shutil.which("unshare")) or subprocess.call(["unshare", "-rm", "true"]):
        pytest.skip("needs a C compiler and mount namespaces")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", folder / "libnvidia-ml.so.1", Path(__file__).with_name("nvml_events.c")], check=True)
    script = 'mount -t tmpfs none /dev; mkdir /dev/shm; touch /dev/nvidiactl /dev/null; exec "$@"'
    env = os.environ | {"LD_LIBRARY_PATH": str(folder), "XIDS": str(folder / "xids")} | variables
    subprocess.run(["unshare", "-rm", "sh", "-ec", script, "sh", sys.executable, "-c", PRELUDE + program], env=env, check=True)


def test_events_meet_the_rules_for_xids_and_their_reader_recovers(tmp_path: Path) -> None:
    program = """
conditions, unavailable = poll()
assert not conditions and "XIDs" not in unavailable and "/dev/kmsg" in unavailable["disk errors and kernel stalls"], unavailable
assert "no history" in unavailable["XIDs while the server is down, or the idle node has a fault"]
first = {("XidApplication", "GPU 0", "record")}
assert poll("0 13  0 13  0 0")[0] == first  # the wait fails after two events
assert poll("0 1")[0] == first  # the reader dies
assert poll("1 79")[0] == first | {("XidNeedsReboot", "GPU 1", "drain")}
assert len(poll("0 48")[0]) == 2  # the idle node awaits its repair, so the reader must not block a reset
"""
    run_in_pod(tmp_path, program)


def test_a_gpu_without_any_source_of_xids_is_a_warning(tmp_path: Path) -> None:
    program = """
conditions, unavailable = poll()
assert conditions == {("KernelLogUnreadable", "kernel log", "warn")} and "NotSupported for GPU 1" in unavailable["XIDs"], unavailable
assert ("XidFatal", "GPU 0", "drain") in poll("0 48")[0]
gpus, monitoring, _ = examine_machine(3)
assert gpus.sentence == "this machine offers 3 GPUs, but the driver finds 2; join with --gpus 2"
assert not monitoring.ok and monitoring.detail.startswith("cannot check XIDs")
"""
    run_in_pod(tmp_path, program, NO_EVENTS="1")
