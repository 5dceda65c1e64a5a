"""Jobs of projects with Unix users: they train as usual, and a hostile one gets nothing. The users are two that every Linux has."""

from __future__ import annotations

import json
import os
import pwd
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from keepstep.client.client import Client
from tests.cluster.conftest import KEEPSTEP, MONITORS_ON_DEMAND, SCRIPTS, Job, Server, agent_of, kill, wait_for
from tests.users import needs_root
from workers.system import memory_limits

pytestmark = [pytest.mark.cluster, pytest.mark.slow, needs_root]
USERS = {"vision": "daemon", "speech": "bin"}
SECRET = "the-secret-of-project-vision"
OF_ROOT = "a-login-of-the-node"
SHOWS_VARIABLES = "import json, os; open('variables-' + os.environ['RANK'], 'w').write(json.dumps(dict(os.environ)))\n"
OPEN_UP = 'while [ "$1" != -- ]; do mount -t overlay overlay -o "lowerdir=$0:$1" "$1" || exit; shift; done; shift; exec "$@"'


def readable_python(empty: Path) -> tuple[str, ...]:
    """Return the start of a command for which all users can reach Python and KeepStep, even if these are in root's home."""
    needed = [Path(path).resolve() for path in (sys.base_prefix, sys.prefix, __file__)]
    closed = sorted({str(above) for path in needed for above in path.parents if not above.stat().st_mode & 0o001})
    empty.mkdir()
    empty.chmod(0o755)
    prefix = ("unshare", "--mount", "sh", "-c", OPEN_UP, str(empty), *closed, "--") if closed else ()
    if subprocess.call([*prefix, "true"]):
        pytest.skip(f"other users cannot enter {closed}, and this test cannot mount over that")
    return prefix


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    state = tmp_path_factory.mktemp("isolated")
    prefix = readable_python(state.with_name("empty"))
    (state / "health.toml").write_text(MONITORS_ON_DEMAND)
    with tempfile.TemporaryDirectory(prefix="keepstep-storage-", dir="/tmp") as storage:
        Path(storage).chmod(0o711)
        server = Server(state, KEEPSTEP_STORAGE=f"{storage}/storage", KEEPSTEP_NODE_CACHE=f"{storage}/cache", HF_TOKEN=OF_ROOT)
        server.storage = Path(storage, "storage")
        try:
            server.up((*prefix, KEEPSTEP))
            for project, user in USERS.items():
                server.post(f"/projects/{project}", {"unix_user": user}).raise_for_status()
            cluster = server.cluster_id()
            yield server
        finally:
            server.down(force=True)
    assert not [path for top in ("/dev/shm", tempfile.gettempdir()) for path in Path(top).glob(f"ks-{cluster}*")]


def targets(site: Server, victim: Job) -> dict[str, object]:
    rank = psutil.Process(victim.pid(0))
    env, cluster = json.loads((victim.home / "work/variables-0").read_text()), json.loads((site.state_dir / "cluster.json").read_text())
    checkpoint = next(victim.home.rglob("manifest.json"))
    own = [site.state_dir / "token", site.state_dir / "cluster.json", cluster["temp_dir"], site.storage / "bundles"]
    return {
        "files": [str(path) for path in (*own, victim.home, checkpoint, env["KEEPSTEP_SHM"], env["TMPDIR"])],
        "secrets": [SECRET, OF_ROOT, cluster["token"], (site.state_dir / "token").read_text().strip(), env["KEEPSTEP_STORE_SECRET"]],
        "pids": [rank.pid, agent_of(rank.pid).pid, *victim.actors("Coordinator")],
        "store": [env["MASTER_ADDR"], int(env["MASTER_PORT"])],
        "cgroup": f"{memory_limits.parent()}/cgroup.procs",
    }


def assert_nothing_left(job: Job) -> None:
    job.assert_nothing_left()
    assert not [mark for mark in memory_limits.existing() if job.id in mark]


def test_a_job_recovers_as_its_user_and_a_hostile_one_gets_nothing(site: Server, tmp_path: Path) -> None:
    resources = {"cpus_per_node": 0.5, "memory_gb": 2}
    script = {"train.py": SHOWS_VARIABLES + (SCRIPTS / "trains.py").read_text()}
    victim = site.submit(script, project="vision", secrets={"KEY": SECRET}, resources=resources, env={"STEP_S": "0.1"})
    wait_for("a checkpoint", lambda: victim.items("checkpoints"), 180)
    uid, client = pwd.getpwnam("daemon").pw_uid, Client(state_dir=site.state_dir)
    everyone = [victim.pid(0), victim.pid(1), *victim.actors("Agent"), *victim.actors("Coordinator")]
    assert {psutil.Process(pid).uids() for pid in everyone} == {(uid, uid, uid)}
    command = [KEEPSTEP, "exec", "--state-dir", str(site.state_dir), victim.id, "--", "id", "-un"]
    assert subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True) == "daemon\n"

    (tmp_path / "a.txt").write_text("uploaded")
    files = {"train.py": (SCRIPTS / "hostile.py").read_text(), "targets.json": json.dumps(targets(site, victim))}
    small = {"project": "speech", "framework": "plain", "checkpoint": {}, "resources": {"nodes": 1, "cpus_per_node": 0.25}}
    runtime = {"inherit": True, "setup": ["sh", "-c", 'id -u > "$VIRTUAL_ENV/builder"']}
    hostile = site.submit(files, inputs={"data": client.upload(tmp_path)["input"]}, runtime=runtime, **small)
    assert hostile.wait(180)["state"] == "SUCCEEDED", hostile.get()["message"]
    account = pwd.getpwnam("bin")
    assert json.loads(hostile.log(0)) == {"uids": [account.pw_uid] * 2, "groups": [account.pw_gid], "data": "uploaded", "got": []}
    assert not [one for one in psutil.process_iter(["cmdline"]) if one.info["cmdline"] == ["/bin/sleep", "601"]]
    assert_nothing_left(hostile)
    thief = site.submit({"train.py": ""}, inputs={"data": str(victim.home / "work")}, **small)  # only an admin may even ask
    assert (thief.wait()["state"], "Permission denied" in thief.get()["message"]) == ("FAILED", True)

    kill(victim.pid(1))
    victim.recovered(1)
    for pid in (*victim.actors("Coordinator"), agent_of(victim.pid(1)).pid):
        kill(pid)
    assert victim.recovered(2, 120)["restored_from"] == "memory"
    victim.let_finish()
    assert (victim.wait()["state"], victim.get()["attempt"]) == ("SUCCEEDED", 1)
    assert [path for path in victim.home.rglob("*") if path.lstat().st_uid != uid] == [victim.home / "work/enough"]
    assert_nothing_left(victim)


def test_memory_is_limited(site: Server) -> None:
    if problem := memory_limits.problem():
        pytest.skip(problem)
    job = site.submit(
        {"train.py": "data = b'x' * 2**30"}, project="speech", framework="plain", checkpoint={}, restart={"max_user_errors": 0},
        resources={"nodes": 1, "memory_gb": 0.5},
    )  # fmt: skip
    ended = job.wait()
    assert (ended["state"], "512 MiB" in ended["message"], "memory_gb" in ended["message"]) == ("FAILED", True, True), ended["message"]


def test_a_job_never_runs_as_another_user_than_its_projects(site: Server) -> None:
    site.post("/projects/typo", {"unix_user": "no-such-user"}).raise_for_status()
    job = site.submit({"train.py": "open('ran', 'w')"}, project="typo", framework="plain", checkpoint={}, resources={"nodes": 1})
    ended = job.wait()
    assert (ended["state"], ended["attempt"], "there is no user no-such-user" in ended["message"]) == ("FAILED", 1, True), ended["message"]
    assert not os.path.exists(job.home / "work")
