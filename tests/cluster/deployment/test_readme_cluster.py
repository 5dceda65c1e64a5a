"""Three machines become a cluster with only the README's commands. Each can reboot while a job trains across all of them."""

import json
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.cluster.conftest import Job, wait_for
from tests.cluster.deployed import STATE_DIR, ReadmeCluster, documented_commands
from tests.cluster.hosts import NEEDS_HOSTS, NETWORK, booted
from tests.cluster.moving import finish_and_check_weights, node_of, start_movable_job

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(1200), NEEDS_HOSTS]
MEMBERS, NON_MEMBER = (1, 2, 3), 4


@pytest.fixture(scope="module")
def cluster() -> Iterator[ReadmeCluster]:
    with booted(NON_MEMBER) as hosts:
        cluster = ReadmeCluster(hosts)
        for number in (*MEMBERS, NON_MEMBER):
            cluster.install_program(number)
        cluster.start_server()
        for number in MEMBERS[1:]:
            cluster.run(number, cluster.join_line)
        cluster.wait_for_nodes(MEMBERS)
        yield cluster


@contextmanager
def temporary_change(cluster: ReadmeCluster, number: int, change: str, repair: str) -> Iterator[None]:
    cluster.run(number, change)
    try:
        yield
    finally:
        cluster.run(number, repair)


def join_error(cluster: ReadmeCluster, line: str) -> str:
    """Return the only error of a join. It must leave nothing on the machine."""
    progress, error = cluster.run(NON_MEMBER, f"! {line} 2>&1").splitlines()
    assert (progress, error[:7]) == ("checking this machine ...", "error: ")
    cluster.run(NON_MEMBER, f"test ! -e {STATE_DIR}; test ! -e /etc/systemd/system/keepstep-node.service")
    return error


def test_a_join_with_an_expired_token_is_refused(cluster: ReadmeCluster) -> None:
    line = cluster.run(1, "keepstep node add --expires-in 1s").strip()
    assert line.endswith(" --service")
    time.sleep(2)
    assert re.search("expired.*keepstep node add", join_error(cluster, line))


@pytest.mark.skipif(shutil.which("iptables") is None, reason="needs iptables")
@pytest.mark.parametrize(
    ("number", "ports"),
    [(1, "8765"), (1, "6379"), (NON_MEMBER, "1024:65535")],
    ids=["API of the server", "Ray head", "high ports of the new machine"],
)
def test_a_join_names_the_machine_with_a_closed_port(cluster: ReadmeCluster, number: int, ports: str) -> None:
    source = cluster.hosts.address(NON_MEMBER if number == 1 else 1)
    with temporary_change(cluster, number, f"iptables -A INPUT -s {source} -p tcp --syn --dport {ports} -j REJECT", "iptables -F"):
        error = join_error(cluster, cluster.join_line)
    assert cluster.hosts.address(number) in error
    assert "firewall" in error


def test_a_join_names_a_storage_that_is_not_mounted(cluster: ReadmeCluster) -> None:
    with temporary_change(cluster, NON_MEMBER, "mount -t tmpfs none /srv/storage", "umount /srv/storage"):
        assert re.search("storage: .*/srv/storage", join_error(cluster, cluster.join_line))


def test_the_doctor_sees_all_machines_and_the_example_trains_on_them(cluster: ReadmeCluster) -> None:
    doctor, submit = cluster.check_and_train.splitlines()
    report = cluster.run(1, doctor)
    assert all(f"host-{number}" in report for number in MEMBERS), report
    cluster.run(1, submit)
    (job,) = (job for job in json.loads(cluster.run(1, "keepstep ls --json"))["items"] if job["name"] == "train")
    assert job["state"] == "SUCCEEDED"
    assert len(Job(cluster, job["id"]).items("attempts")[-1]["nodes"]) == 3


def test_a_crash_of_the_server_and_a_reboot_of_each_machine_lose_no_step(cluster: ReadmeCluster) -> None:
    hosts, job = cluster.hosts, start_movable_job(cluster, {"nodes": 3})

    def wait_for_training() -> None:
        cluster.wait_for_nodes(MEMBERS)
        job.wait_step(max(step for step, _ in finished_steps(job)) + 5, 180)

    assert {node_of(job, rank)["name"] for rank in range(3)} == {"host-1", "host-2", "host-3"}
    cluster.crash_server()
    wait_for_training()
    assert (job.get()["attempt"], job.items("incidents")) == (1, [])
    for number in reversed(MEMBERS):
        hosts.shut_down(number)
        hosts.boot(number)
        wait_for_training()
    assert not any(incident["lost_steps"] for incident in job.items("incidents"))
    steps = finished_steps(job)
    assert len(steps) == len(set(steps)), "no rank has made a step twice"
    assert job.messages("ColdStart") == []
    finish_and_check_weights(job, attempts=4)


def finished_steps(job: Job) -> list[tuple[int, int]]:
    """Return (step, rank) as the script has noted them."""
    return [(step, rank) for step, _, rank, _ in map(json.loads, (job.home / "work" / "samples").read_text().splitlines())]


def test_a_cordon_survives_a_reboot_with_a_new_address(cluster: ReadmeCluster) -> None:
    with temporary_change(
        cluster, 1, "keepstep node cordon host-3 --reason 'a loud fan'", "keepstep node uncordon host-3 --reason repaired"
    ):
        cluster.hosts.shut_down(3)
        cluster.hosts.change_address(3, f"{NETWORK}.33")
        cluster.hosts.boot(3)
        wait_for("the new address", lambda: cluster.get("/nodes/host-3")["address"] == f"{NETWORK}.33", 120)
        assert [cordon["reason"] for cordon in cluster.get("/nodes/host-3")["cordons"]] == ["a loud fan"]
    cluster.wait_for_nodes(MEMBERS)


def test_the_services_can_be_updated_and_show_no_secret(cluster: ReadmeCluster) -> None:
    cluster.run(1, "keepstep down; sleep 3; ! systemctl is-active keepstep-server")
    for number, command in ((1, "keepstep up --service"), (2, "keepstep join --service"), (3, cluster.join_line)):
        cluster.run(number, f"AWS_SECRET_ACCESS_KEY='top $ecret' {command}")
        assert {raylet.environ()["AWS_SECRET_ACCESS_KEY"] for raylet in cluster.hosts.processes(number, "raylet")} == {"top $ecret"}
    cluster.wait_for_nodes(MEMBERS)
    ray_token = json.loads(cluster.run(1, f"cat {STATE_DIR}/network.json"))["token"]
    secrets = ("top $ecret", "ksjoin_", ray_token, cluster.run(1, f"cat {STATE_DIR}/token").strip())
    for number in MEMBERS:
        readable = cluster.run(number, "journalctl; systemctl cat 'keepstep-*'; systemctl show 'keepstep-*'")
        assert [secret for secret in secrets if secret in readable] == []


def test_a_machine_leaves_and_joins_again(cluster: ReadmeCluster) -> None:
    (leave,) = documented_commands("docs/how-to/several-machines.md", "Leave and uninstall")
    cluster.run(2, leave)
    assert cluster.hosts.processes(2, "raylet") == []
    assert "has not joined" in cluster.run(2, "! keepstep join --service 2>&1")
    cluster.run(2, cluster.join_line)
    cluster.wait_for_nodes(MEMBERS)
