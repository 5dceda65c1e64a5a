"""A cluster with a job moves its storage and opens to a second machine. Then its first machine loses power, and it is taken down."""

import json
import secrets
import ssl
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from orchestrator.nodes.model.records import NodeReason
from tests.cluster.conftest import wait_for
from tests.cluster.hosts import NEEDS_HOSTS, Hosts, booted

pytestmark = [pytest.mark.exhaustive, pytest.mark.cluster, pytest.mark.timeout(900), NEEDS_HOSTS]
STATE = "/var/lib/state"
KEEPSTEP = f"env KEEPSTEP_STATE_DIR={STATE} {Path(sys.executable).with_name('keepstep')}"
SUMMING_SCRIPT = """
import os, time, keepstep
run = keepstep.start()
total = run.restore(total=0).total
print("from", run.steps)
assert total == sum(range(run.steps)) and os.path.exists("note") == (run.steps > 0)
open("note", "w").close()
while not run.should_stop:
    total += run.steps
    time.sleep(0.1)
    run.step(total=total)
print("until", run.steps)
"""


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with booted(2) as hosts:
        yield hosts
        print(*(log.read_text() for log in hosts.shared.glob("*.log")), sep="\n")


def start_in_background(hosts: Hosts, number: int, command: str) -> str:
    """Run a command in the background, and return its unit. Stopping that works like Ctrl-C."""
    unit = f"test-{secrets.token_hex(4)}"
    options = f"--unit={unit} --collect -p KillMode=process -p StandardOutput=append:/srv/{number}.log"
    hosts.run(number, f"systemd-run --quiet {options} {command}")
    return unit


def up(hosts: Hosts, options: str = "") -> dict[str, str]:
    hosts.run(1, f"rm -f {STATE}/server.json")
    unit = start_in_background(hosts, 1, f"env CUDA_VISIBLE_DEVICES=0,1 {KEEPSTEP} up {options}")
    read = f"systemctl is-active --quiet {unit}; cat {STATE}/server.json || true"
    return dict(json.loads(wait_for("the server is ready", lambda: hosts.run(1, read), 180)))


def submit(hosts: Hosts, number: int, options: str = "") -> str:
    spec = f"--framework plain --set checkpoint.every_steps=100000 {options}"
    return str(json.loads(hosts.run(number, f"cd /srv/code; {KEEPSTEP} run --detach --json {spec} -- python train.py"))["id"])


def wait_for_start(hosts: Hosts, job: str, attempt: int) -> list[list[int]]:
    """Return the steps that each attempt has printed."""

    def printed() -> list[list[int]]:
        logs = sorted(hosts.shared.glob(f"storage/jobs/{job}/logs/*/*/rank-0.log"))
        return [[int(line.split()[1]) for line in log.read_text().splitlines() if line.startswith(("from ", "until "))] for log in logs]

    wait_for(f"attempt {attempt} of {job} trains", lambda: any(printed()[attempt - 1 :]), 240)
    return printed()


def test_jobs_continue_when_the_cluster_opens_loses_its_head_and_is_taken_down(hosts: Hosts) -> None:
    def get(path: str) -> Any:
        headers = {"Authorization": f"Bearer {server['token']}"}
        return httpx.get(f"{server['address']}/api/v1{path}", headers=headers, verify=trust, trust_env=False, timeout=30).json()

    (hosts.shared / "code").mkdir()
    (hosts.shared / "code" / "train.py").write_text(SUMMING_SCRIPT)
    hosts.run(1, f"mkdir -m 700 {STATE}; echo 'start_delay_seconds = 0' > {STATE}/health.toml")
    up(hosts)
    first = submit(hosts, 1)
    wait_for("it trains", lambda: json.loads(hosts.run(1, f"sleep 2; {KEEPSTEP} get {first} --json"))["step"], 120)
    hosts.run(1, f"{KEEPSTEP} down", 180)
    hosts.run(1, f"mv {STATE}/storage /srv/storage")

    server = up(hosts, f"--host {hosts.address(1)} --storage /srv/storage")
    hosts.run(1, f"cp {STATE}/server.crt /srv")
    trust = ssl.create_default_context(cafile=hosts.shared / "server.crt")
    invitation = json.loads(hosts.run(1, f"HTTPS_PROXY=http://127.0.0.1:1 {KEEPSTEP} node add --json"))
    start_in_background(hosts, 2, f"{KEEPSTEP} join {server['address']} --token {invitation['token']} --label place=away")
    before, after = wait_for_start(hosts, first, 2)
    assert before[-1] == after[0] > 0
    assert get(f"/jobs/{first}/incidents")["items"] == []
    assert {one["url"].partition("/jobs/")[0] for one in get(f"/jobs/{first}/checkpoints")["items"]} == {"/srv/storage"}

    hosts.run(2, f"{KEEPSTEP} user login {server['address']} --certificate /srv/server.crt --token={server['token']}")
    second = submit(hosts, 2, "--set resources.node_labels.place=away --set checkpoint.every_seconds=2")
    wait_for("it trains on the second machine", lambda: (get(f"/jobs/{second}")["step"] or 0) > 10, 180)
    assert {node["name"]: node["gpus"] for node in get("/nodes")["items"]} == {"host-1": 2, "host-2": 0}
    wait_for("a checkpoint", lambda: (get(f"/jobs/{second}")["checkpoint_step"] or 0) >= 10, 60)
    (old_rank,) = get(f"/jobs/{second}/ranks")["items"]

    hosts.power_off(1)
    hosts.boot(1)
    assert up(hosts)["address"] == server["address"]
    assert wait_for_start(hosts, second, 2)[1][0] >= 10
    hosts.run(2, f"test ! -e /proc/{old_rank['pid']}")
    wait_for_start(hosts, first, 3)
    wait_for("both train", lambda: {get(f"/jobs/{job}")["state"] for job in (first, second)} == {"RUNNING"})

    assert "waiting" not in hosts.run(1, f"{KEEPSTEP} down 2>&1", 180)
    up(hosts, f"--host {hosts.address(1)}")
    *_, before, after = wait_for_start(hosts, second, 3)
    assert before[-1] == after[0]
    for job in (first, second):
        events = get(f"/jobs/{job}/events?limit=200")["items"]
        assert "NeedsAction" not in [event["reason"] for event in events]
        assert not [event for event in events if "only disconnected" in event["message"]]  # it has not waited for its old ranks
    for node in (get("/nodes/host-1"), get("/nodes/host-2")):
        assert node["cordons"] == []
        assert NodeReason.STRIKE not in [event["reason"] for event in node["history"]]
