"""The units of --service are valid, protected, and never stop a training because of something else."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from api.cli import systemd, unit_files
from api.cli.commands.server import DOWN_SIGNAL, choose_exit_code
from api.cli.systemd import PROGRAM
from api.joining import join_client
from orchestrator.cluster.processes.ray_node import MachineOptions
from tests.cluster.conftest import KEEPSTEP, wait_for
from tests.cluster.hosts import NEEDS_HOSTS, Hosts, booted

UNITS = {
    unit_files.SERVER: unit_files.render_server(PROGRAM, ["--nodes=1"], ["mnt.mount"]),
    unit_files.NODE: unit_files.render_node(PROGRAM, []),
}
MAX_EXPOSURE = 8.0  # 10: not protected at all
ODD = " a \"b\" 'c' \\n \\\n$HOME ${HOME} %h `d` # é ;\\"
# A program for the server's unit. Like the server, it leaves a process running.
PROGRAM_WITH_CHILD = """
import json, os, signal, subprocess, sys
from api.cli.systemd import take_notifier
print(sys.argv[1], file=open("/srv/calls", "a"), flush=True)
if sys.argv[1] == "up":
    notify = take_notifier()
    subprocess.Popen(["sleep", "infinity"], start_new_session=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    notify(json.dumps([sys.argv[2], os.environ["ODD"]]).encode().hex())
    signal.pause()
"""
needs_systemd = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")


@pytest.fixture(params=UNITS)
def unit(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    path = tmp_path / f"{request.param}.service"
    path.write_text(UNITS[request.param])
    return path


@needs_systemd
def test_systemd_accepts_the_units(unit: Path) -> None:
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    about_ours = [line for line in done.stderr.splitlines() if "keepstep" in line]
    assert (done.returncode, about_ours) == (0, [])


@needs_systemd
def test_units_are_protected(unit: Path) -> None:
    report = subprocess.check_output(["systemd-analyze", "security", "--offline=true", unit], text=True)
    (exposure,) = re.findall(r"exposure level for .*: ([0-9.]+)", report)
    assert float(exposure) <= MAX_EXPOSURE


def test_no_unit_stops_another_one(unit: Path) -> None:
    assert not re.search(r"^(Requires\w*|Requisite|BindsTo|PartOf|Conflicts|Upholds)=", unit.read_text(), re.M)


def test_units_can_lock_memory_and_switch_users_and_outlive_a_process_without_memory(unit: Path) -> None:
    assert {"LimitMEMLOCK=infinity", "OOMPolicy=continue"} <= set(unit.read_text().splitlines())
    assert not re.search(r"^(User|DynamicUser|PrivateUsers|OOMScoreAdjust)=", unit.read_text(), re.M)


def test_a_node_has_time_to_drain_while_its_storage_is_mounted() -> None:
    text = unit_files.render_node(PROGRAM, ["mnt.mount"])
    assert {"KillMode=mixed", "TimeoutStopSec=infinity", "Restart=always"} <= set(text.splitlines())
    after = " ".join(re.findall(r"^After=(.*)", text, re.M)).split()
    assert {"network-online.target", "remote-fs.target", "mnt.mount"} <= set(after)


@pytest.mark.exhaustive
def test_a_stop_runs_keepstep_down_although_the_server_still_starts(tmp_path: Path) -> None:
    starting = ["flock", "--no-fork", str(tmp_path / "server.lock"), "sh", "-c", "echo; read _"]
    with subprocess.Popen(starting, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        server.stdout.readline()
        threading.Thread(target=server.wait).start()  # as systemd does
        stop = ["sh", "-c", unit_files.STOP_SCRIPT, "sh", *PROGRAM, "down", f"--state-dir={tmp_path}"]
        assert "nothing is running" in subprocess.check_output(stop, env=os.environ | {"MAINPID": str(server.pid)}, text=True)


def test_the_environment_keeps_all_but_the_login() -> None:
    kept = {"AWS_SECRET_ACCESS_KEY": ODD, "CUDA_VISIBLE_DEVICES": "", "HOME": "/root", "https_proxy": "http://a?b=c"}
    dropped = {"SSH_AUTH_SOCK": "/tmp/a", "SUDO_COMMAND": "keepstep join --token secret", "BASH_FUNC_module%%": "() { :; }"}
    assert unit_files.parse_environment(unit_files.render_environment(kept | dropped)) == kept


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with booted(1) as hosts:
        yield hosts


@NEEDS_HOSTS
@pytest.mark.slow
@pytest.mark.exhaustive
def test_systemd_runs_keepstep_down_at_a_reboot_but_not_after_a_crash_or_an_exit(hosts: Hosts) -> None:
    def wait_until(name: str, start: str, calls: str) -> None:
        wait_for(calls, lambda: (hosts.shared / "calls").read_text().split() == calls.split())
        wait_for(start, lambda: hosts.run(1, f"systemctl show --value -p {name} keepstep-server").startswith(start))

    text = unit_files.render_server([sys.executable, "-c", PROGRAM_WITH_CHILD], [ODD], [])
    install = f"from api.cli.systemd import install_unit; print(install_unit('keepstep-server', {text!r}, dict(ODD={ODD!r})))"
    assert json.loads(bytes.fromhex(hosts.run(1, shlex.join([sys.executable, "-c", install])))) == [ODD, ODD]
    assert hosts.run(1, "stat -c %a /etc/keepstep/keepstep-server.env") == "600\n"
    (child,) = hosts.processes(1, "sleep")
    hosts.run(1, "systemctl kill --kill-who=main --signal=KILL keepstep-server")
    wait_until("StatusText", "ready", "up up")
    assert child.is_running()
    hosts.shut_down(1)
    hosts.boot(1)
    wait_until("StatusText", "ready", "up up down up")
    hosts.run(1, "systemctl kill --kill-who=main keepstep-server")
    wait_until("ActiveState", "inactive", "up up down up")


@NEEDS_HOSTS
@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_command_says_why_there_is_no_service(hosts: Hosts) -> None:
    def refusal(prefix: str, options: str = "") -> str:
        return hosts.run(1, f"! env -i HOME=/var/root PATH=$PATH {prefix} {KEEPSTEP} up --service {options} 2>&1", 180)

    assert "with sudo" in refusal("unshare --user")
    assert "does not run systemd" in refusal("""unshare --mount sh -c 'mount -t tmpfs none /run; "$@"' sh""")
    folder = "/home/ann/.local/state/keepstep"
    hosts.run(1, f"useradd -m ann; install -d -o ann -m 700 {folder}; touch {folder}/server.lock")
    assert f"without the jobs and history in {folder}" in refusal("SUDO_USER=ann")
    assert f"chown -R root: {folder}" in refusal("", f"--state-dir {folder}")
    hosts.run(1, f"chown -R root: {folder}")
    assert "stop it with Ctrl-C" in refusal(f"flock {folder}/server.lock", f"--state-dir {folder}")
    assert "tls_certificate: cannot be used" in refusal("KEEPSTEP_TLS_CERTIFICATE=/etc/hosts")
    hosts.run(1, "! systemctl is-enabled keepstep-server && ! systemctl is-active keepstep-server")


@NEEDS_HOSTS
@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_failed_update_leaves_the_service_as_it_was(hosts: Hosts) -> None:
    def install(program: str, value: str) -> str:
        text = unit_files.render_server([sys.executable, "-c", program], ["option"], [])
        call = f"install_unit('keepstep-server', {text!r}, dict(ODD={value!r}))"
        command = shlex.join([sys.executable, "-c", f"from api.cli.systemd import install_unit; {call}"])
        return hosts.run(1, f"systemctl stop keepstep-server || :; {command} 2>&1 || :; cat /etc/keepstep/keepstep-server.env", 180)

    install(PROGRAM_WITH_CHILD, "old")
    assert re.search(r'Unavailable: [^\n]* runs as before.*ZeroDivisionError.*ODD="old"', install("1 / 0", "new"), re.S)
    hosts.run(1, "systemctl is-enabled keepstep-server && systemctl is-active keepstep-server")


@NEEDS_HOSTS
@pytest.mark.slow
@pytest.mark.exhaustive
def test_doctor_on_a_node_opens_the_bucket_with_the_variables_of_its_service(hosts: Hosts) -> None:
    member = join_client.StoredMembership(head="127.0.0.1:1", ray_token="t", storage="s3://bucket", machine=MachineOptions(gpus=0))
    join_client.save_membership(hosts.shared / "node", member)
    (hosts.shared / "env").write_text(unit_files.render_environment({"KEEPSTEP_STATE_DIR": "/srv/node", "AWS_PROFILE": "of-the-service"}))
    hosts.run(1, f"install -D /srv/env {unit_files.environment_path(unit_files.NODE)}")
    assert "of-the-service" in hosts.run(1, f"! env -i HOME=/var/root {KEEPSTEP} doctor --json --state-dir /srv/node 2>&1")


def test_only_down_ends_the_service_with_success() -> None:
    assert choose_exit_code(True, signal.SIGTERM) != 0
    assert choose_exit_code(True, DOWN_SIGNAL) == choose_exit_code(False, signal.SIGTERM) == 0


def test_a_service_gets_no_credentials_that_it_does_not_need(monkeypatch: pytest.MonkeyPatch) -> None:
    installed = {"ADDED_BY_HAND": "x"}
    monkeypatch.setattr(systemd, "read_environment", lambda _: installed)
    needed = dict.fromkeys(("KEEPSTEP_TOKEN", "AWS_SECRET_ACCESS_KEY", "PGPASSWORD", "NCCL_DEBUG"), "x")
    shell = installed | needed | {"GITHUB_PAT": "x", "HF_TOKEN": "x"}
    assert systemd.choose_variables(unit_files.SERVER, shell, print) == installed | needed
