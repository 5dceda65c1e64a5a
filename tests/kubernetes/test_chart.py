"""The chart on a real Kubernetes. One sharded job lives through all faults."""

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import Job, wait_for
from tests.cluster.sharding import assert_exact, start_sharded_job, wait_until_recovered
from tests.kubernetes.cluster import Kubernetes
from tests.kubernetes.release import MEMORY_GB, SERVER_POD, WAIT_S, Release, installed

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(7200)]

# It gets the secrets backward, or it would find them in its own folder.
THIEF = """
import contextlib, glob, json, os
wanted = json.load(open("wanted.json"))
paths = glob.glob("/proc/*/environ") + glob.glob("/proc/*/cmdline")
for top in ("/ray", "/state", "/tmp", "/dev/shm", "/cache", "/storage", "/run", "/etc", "/root", "/home"):
    paths += [os.path.join(folder, name) for folder, _, names in os.walk(top) for name in names]
found = set()
for path in filter(os.path.isfile, paths):
    with contextlib.suppress(OSError), open(path, "rb") as file:
        text = file.read(1 << 20)
        found |= {name for name, secret in wanted.items() if secret[::-1].encode() in text}
json.dump(sorted(found), open("found.json", "w"))
"""


def steal_secrets(release: Release, project: str) -> list[str]:
    wanted = json.dumps({name: secret[::-1] for name, secret in release.read_secrets().items()})
    job = release.submit(
        {"train.py": THIEF, "wanted.json": wanted}, project=project, framework="plain", checkpoint={}, resources={"nodes": 1}
    )
    assert job.wait(WAIT_S)["state"] == "SUCCEEDED", job.get()["message"]
    return json.loads((job.home / "work/found.json").read_text())


def assert_head_sees_only_rays_token(release: Release) -> None:
    seen = release.kubectl("exec", SERVER_POD, "-c", "ray", "--", "sh", "-c", "cat /proc/*/environ; true")
    assert [name for name, secret in release.read_secrets().items() if secret in seen] == ["auth_token"]


def assert_nodes_are_machines(release: Release) -> None:
    machines = set(release.list_workers())
    wait_for("only the workers are nodes", lambda: {node["name"] for node in release.get("/nodes")["items"]} == machines)
    assert all(0 < node["memory_gb"] <= MEMORY_GB for node in release.get("/nodes")["items"])


def assert_cordon_outlives_pod(release: Release) -> None:
    machine, pod = min(release.list_workers().items())
    before = release.get(f"/nodes/{machine}")
    release.post(f"/nodes/{machine}/cordon", {"reason": "a bad fan"}).raise_for_status()
    release.kubectl("cordon", *set(release.cluster.nodes) - {machine})  # so the new pod comes to the same machine
    release.kubectl("delete", "pod", pod)
    wait_for("the new pod has joined", lambda: release.get(f"/nodes/{machine}")["address"] not in (before["address"], "", None), WAIT_S)
    assert [cordon["reason"] for cordon in release.get(f"/nodes/{machine}")["cordons"]] == ["a bad fan"]


def evict_worker(release: Release) -> None:
    machine = min(release.list_workers())
    release.kubectl("drain", machine, "--delete-emptydir-data", "--pod-selector=app.kubernetes.io/component=worker")
    release.kubectl("uncordon", machine)


def kill_worker(release: Release) -> None:
    release.destroy_pod(max(release.list_workers().values()))


def kill_head(release: Release) -> None:
    release.destroy_pod(SERVER_POD)


def kill_database_and_server(release: Release) -> None:
    release.destroy_pod("keepstep-database-0")
    kill = "import json, os; os.kill(json.load(open('/state/server/server.json'))['pid'], 9)"
    release.kubectl("exec", SERVER_POD, "-c", "server", "--", "python", "-c", kill, check=False)  # it may end with its container
    restarted = '--for=jsonpath={.status.containerStatuses[?(@.name=="server")].lastState.terminated.exitCode}=137'
    release.kubectl("wait", "pod", SERVER_POD, restarted, f"--timeout={WAIT_S}s")


def roll_out_setting(release: Release) -> None:
    release.helm("upgrade", "--set=drainSeconds=301", "--wait", "--timeout=10m")


def upgrade(release: Release) -> None:
    cluster = release.cluster
    for node in cluster.nodes:
        for image in (cluster.server_image, cluster.worker_image):
            cluster.ctr(node, "images", "tag", "--force", image, f"{image.rpartition(':')[0]}:next")
    release.helm("upgrade", "--set=image.tag=next", "--wait", "--timeout=10m")


def count_repeated_steps(job: Job) -> int:
    """Count in the script's own notes, which don't depend on KeepStep's records."""
    steps = [line.split()[0] for line in (job.home / "work/digests").read_text().splitlines() if line.split()[1] == "0"]
    return len(steps) - len(set(steps))


def survive(release: Release, job: Job, fault: Callable[[Release], None], most_lost: int, restarts: bool = True) -> None:
    generation = job.get()["generation"]
    known = len(job.items("incidents"))
    repeated = count_repeated_steps(job)
    began = time.monotonic()
    fault(release)
    wait_for("the ranks have restarted", lambda: not restarts or job.get()["generation"] > generation, WAIT_S)
    job.wait_state("RUNNING", WAIT_S)
    for _ in range(2):  # the first new steps may date from before the fault
        wait_until_recovered(job)
    lost = [(incident["cause"], incident["lost_steps"]) for incident in job.items("incidents")[known:]]
    repeated = count_repeated_steps(job) - repeated
    print(f"{fault.__name__}: {time.monotonic() - began:.0f} s, {repeated} steps repeated, incidents {lost}", flush=True)
    assert sum(steps for _, steps in lost) <= most_lost
    assert most_lost or "node_lost" not in dict(lost)  # parity alone may also lose no step
    assert repeated <= most_lost + 1  # a restart repeats a step to verify it
    assert restarts or job.get()["generation"] == generation


def test_a_submitters_sharded_job_survives_all_faults(kubernetes: Kubernetes, tmp_path: Path) -> None:
    with installed(kubernetes, tmp_path, "baseline", workers=2) as release, release.connected():
        assert_nodes_are_machines(release)
        release.add_submitter("ann", "vision")
        assert steal_secrets(release, "vision") == steal_secrets(release, "default") == []
        assert_head_sees_only_rays_token(release)

        secrets = {"KEY": "needs the same key after the upgrade"}
        checkpoint = {"snapshot_every_steps": 1, "every_steps": 20}
        job = start_sharded_job(release, nodes=2, shard_mb=1, project="vision", secrets=secrets, checkpoint=checkpoint)
        survive(release, job, evict_worker, most_lost=0)
        survive(release, job, kill_worker, most_lost=1)
        survive(release, job, kill_head, most_lost=40)  # it goes back to its checkpoint
        survive(release, job, kill_database_and_server, most_lost=0, restarts=False)
        survive(release, job, roll_out_setting, most_lost=0)
        survive(release, job, upgrade, most_lost=0)
        assert_exact(job)
        assert_cordon_outlives_pod(release)


def test_restricted_pods_run_a_job_that_outlives_the_release(kubernetes: Kubernetes, tmp_path: Path) -> None:
    with installed(kubernetes, tmp_path, "restricted", workers=1) as release:
        with release.connected():
            assert steal_secrets(release, "default") == ["auth_token"]  # as the guide warns
            assert_head_sees_only_rays_token(release)
        secrets = release.read_secrets()
        kubernetes.helm("uninstall", "keepstep", "-n", release.namespace, "--wait", "--cascade=foreground")
        release.helm("install", "--wait", "--set=workers.replicas=0")
        assert release.read_secrets() == secrets
        with release.connected():
            assert [job["state"] for job in release.get("/jobs")["items"]] == ["SUCCEEDED"]
        release.kubectl("delete", "secret", "keepstep-secrets")
        with pytest.raises(AssertionError, match="Restore it, or set existingSecret"):
            release.helm("upgrade")
