"""A node's own check and repair command, run by a real monitor."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests.waiting import wait_for
from workers.contract.health import CHECK_COMMAND, REPAIR_COMMAND, HealthReport, MonitorOrders, Remedy, RepairOrder
from workers.health import site_commands
from workers.health.config_files import EXAMPLES, load_config, load_recording
from workers.health.monitor import NodeMonitor
from workers.health.site_commands import SiteRepair
from workers.system.inherited_variables import list_withheld

ORDER = RepairOrder(at=100.0, node_id="first-start", remedy=Remedy.RESET_GPU)
SCRIPT = Path(__file__).parents[3] / "deploy" / "repair-node.sh"


@pytest.fixture
def repair_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The repair command adds a line to this file, and fails."""
    monkeypatch.setattr(site_commands, "TMP", tmp_path / "tmp")
    monkeypatch.setenv(REPAIR_COMMAND, f"echo $KEEPSTEP_NODE $KEEPSTEP_REMEDY >> {tmp_path}/runs; echo trying; echo no luck >&2; exit 3")
    return tmp_path / "runs"


def test_the_repair_reports_its_exit_code_and_last_line(repair_log: Path) -> None:
    repair = SiteRepair("gpu-2", "first-start")
    result = wait_for("its result", lambda: repair.follow(ORDER))
    assert result.exit_code == 3
    assert result.last_line == "no luck"


def test_new_monitors_do_not_repeat_a_repair(repair_log: Path) -> None:
    SiteRepair("gpu-2", "first-start").follow(ORDER)
    wait_for("its result", lambda: SiteRepair("gpu-2", "first-start").follow(ORDER))
    assert repair_log.read_text() == "gpu-2 reset_gpu\n"


def test_an_order_does_not_apply_after_a_restart_of_the_node(repair_log: Path) -> None:
    SiteRepair("gpu-2", "second-start").follow(ORDER)
    assert not site_commands.TMP.exists()


def test_jobs_with_a_unix_user_do_not_inherit_the_commands() -> None:
    assert list_withheld({REPAIR_COMMAND: "ipmitool -P abc power cycle"}) == [REPAIR_COMMAND]


@pytest.fixture
def start_monitor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., NodeMonitor]]:
    def start(check: str = "", timeout_s: float = 60) -> NodeMonitor:
        monkeypatch.setenv(CHECK_COMMAND, check)
        config = replace(load_config(), site_check_seconds=0.05, check_timeout_seconds=timeout_s)
        rules = {name: replace(rule, quiet_seconds=0) for name, rule in config.rules.items() if name.startswith(("Site", "Xid"))}
        return stack.enter_context(closing(NodeMonitor(replace(config, rules=rules), "", name="gpu-2")))

    with ExitStack() as stack:
        yield start


def poll(monitor: NodeMonitor) -> HealthReport:
    return monitor.poll(time.time()).report


@pytest.mark.slow
def test_a_failing_check_is_a_condition_until_it_passes(start_monitor: Callable[..., NodeMonitor], tmp_path: Path) -> None:
    monitor = start_monitor(f"test -e {tmp_path}/mounted || {{ echo $KEEPSTEP_NODE lacks /data; exit 2; }}")
    (condition,) = wait_for("its condition", lambda: poll(monitor).conditions)
    assert condition.message == "The site's check exited with code 2: gpu-2 lacks /data"
    assert condition.action == "cordon"
    (tmp_path / "mounted").touch()
    wait_for("its end", lambda: not poll(monitor).conditions)


@pytest.mark.slow
def test_a_check_that_hangs_only_warns(start_monitor: Callable[..., NodeMonitor]) -> None:
    monitor = start_monitor("sleep 600", timeout_s=0.1)
    (condition,) = wait_for("its condition", lambda: poll(monitor).conditions)
    assert condition.action == "warn"


@pytest.mark.slow
def test_a_repair_ends_only_the_faults_from_before_it(start_monitor: Callable[..., NodeMonitor]) -> None:
    monitor = start_monitor()
    device = load_recording(EXAMPLES / "xid-79.yaml")
    (fault,) = wait_for("the fault", lambda: monitor.poll(time.time(), recording=device).report.conditions)

    def poll_after_repair(at: float) -> HealthReport:
        return monitor.poll(time.time(), recording=device, orders=MonitorOrders(repaired_at=at)).report

    assert poll_after_repair(fault.since - 1).conditions == (fault,)
    assert poll_after_repair(fault.since + 1).conditions == ()


@pytest.mark.parametrize(("remedy", "reset_code", "code"), [("reset_gpu", 0, 0), ("reset_gpu", 255, 1), ("reboot", 0, 1)])
def test_the_shipped_script_does_not_reboot_outside_of_a_service(tmp_path: Path, remedy: str, reset_code: int, code: int) -> None:
    for program, body in {"nvidia-smi": f"exit {reset_code}", "systemctl": f"echo $1 >> {tmp_path}/calls"}.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / program).chmod(0o755)
    (tmp_path / "calls").touch()
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "KEEPSTEP_REMEDY": remedy}
    assert subprocess.run([SCRIPT], env=variables, check=False, timeout=60).returncode == code
    assert "reboot" not in (tmp_path / "calls").read_text()
