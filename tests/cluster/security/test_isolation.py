"""Jobs of projects with Unix users: they train as usual, and a hostile one gets nothing."""

import json
import os
import pwd
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.client import Client
from keepstep.system.resource_limits import memory_folder
from tests.api.old_uploads import write_upload
from tests.cluster.conftest import KEEPSTEP, SCRIPTS, Job, Server, agent_of, kill, running_multiuser_server, wait_for
from tests.cluster.forwarding import client_env, fetch, forwarding, free_port, serve_files
from tests.users import needs_root
from workers.system import job_limits

pytestmark = [pytest.mark.cluster, pytest.mark.slow, needs_root]
SECRET = "the-secret-of-project-vision"
ROOTS_SECRET = "a-login-of-the-node"
SHOWS_VARIABLES = "import json, os; open('variables-' + os.environ['RANK'], 'w').write(json.dumps(dict(os.environ)))\n"
SMALL_JOB = {"framework": "plain", "checkpoint": {}, "resources": {"nodes": 1, "cpus_per_node": 0.25}}
FORK_BOMB = """
import os, time
while not os.path.exists("enough"):
    time.sleep(0.1)
os.nice(19)
while True:
    try:
        os.fork()
    except BlockingIOError:
        if "GIVES_UP" in os.environ:
            raise
        time.sleep(1)
"""
SHOWS_USER = """
import getpass, os
print(os.getuid(), getpass.getuser(), os.access(os.environ["FILE"], os.R_OK), os.access(os.environ["HOME"], os.W_OK))
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """The project vision has an automatic user, and speech one that every Linux has."""
    with running_multiuser_server(tmp_path_factory.mktemp("isolated"), GITHUB_PAT=ROOTS_SECRET) as server:
        server.add_submitter("ann", "vision")
        server.add_submitter("bob", "speech")
        server.post("/projects/speech", {"unix_user": "bin"}).raise_for_status()
        cluster = server.cluster_id()
        yield server
    assert not [path for top in ("/dev/shm", tempfile.gettempdir()) for path in Path(top).glob(f"ks-{cluster}*")]


def uid_of(site: Server, project: str) -> int:
    return next(found["uid"] for found in site.get("/projects")["items"] if found["name"] == project)


def address_for_ray(pid: int) -> tuple[str, int]:
    """Return where an actor answers Ray. Only that socket dates from the time when it was root."""
    listeners = [one for one in psutil.Process(pid).net_connections("tcp") if one.status == psutil.CONN_LISTEN]
    return "127.0.0.1", next(one.laddr.port for one in listeners if os.stat(f"/proc/{pid}/fd/{one.fd}").st_uid == 0)


def attack_targets(site: Server, victim: Job) -> dict[str, object]:
    rank = psutil.Process(victim.pid(0))
    env, cluster = json.loads((victim.home / "work/variables-0").read_text()), json.loads((site.state_dir / "cluster.json").read_text())
    checkpoint = next(victim.home.rglob("manifest.json"))
    own = [site.state_dir / "token", site.state_dir / "cluster.json", cluster["certificate"], cluster["temp_dir"], site.storage / "bundles"]
    return {
        "files": [str(path) for path in (*own, victim.home, checkpoint, env["HOME"], env["KEEPSTEP_SHM"], env["TMPDIR"])],
        "secrets": [SECRET, ROOTS_SECRET, cluster["token"], (site.state_dir / "token").read_text().strip(), env["KEEPSTEP_STORE_SECRET"]],
        "pids": [rank.pid, rank.ppid(), agent_of(rank.pid).pid, *victim.actors("Coordinator")],
        "store": [env["MASTER_ADDR"], int(env["MASTER_PORT"])],
        "cgroup": f"{job_limits.find_parent_cgroup()}/cgroup.procs",
    }


def assert_nothing_left(job: Job) -> None:
    job.assert_nothing_left()
    assert not [mark for mark in job_limits.list_job_cgroups() if job.id in mark]


def test_a_job_recovers_as_its_user_and_a_hostile_one_gets_nothing(site: Server, tmp_path: Path) -> None:
    resources = {"cpus_per_node": 0.5, "memory_gb": 2}
    script = {"train.py": SHOWS_VARIABLES + (SCRIPTS / "trains.py").read_text()}
    victim = site.submit(script, project="vision", secrets={"KEY": SECRET}, resources=resources, env={"STEP_S": "0.1"})
    wait_for("a checkpoint", lambda: victim.items("checkpoints"), 180)
    uid = uid_of(site, "vision")
    launcher = psutil.Process(victim.pid(0)).ppid()
    everyone = [launcher, victim.pid(0), victim.pid(1), *victim.actors("Agent"), *victim.actors("Coordinator")]
    assert {psutil.Process(pid).uids() for pid in everyone} == {(uid, uid, uid)}
    command = [KEEPSTEP, "job", "exec", "--state-dir", str(site.state_dir), victim.id, "--", "id", "-u"]
    assert subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True) == f"{uid}\n"
    assert "ColdStart" not in victim.reasons()
    if job_limits.find_cgroup_problem() is None:
        assert victim.id in str(memory_folder(victim.pid(0)))

    upload = write_upload(Path(victim.get()["folder"]).parents[1], {"a.txt": b"uploaded"})
    files = {"train.py": (SCRIPTS / "hostile.py").read_text(), "targets.json": json.dumps(attack_targets(site, victim))}
    small = {"project": "speech", **SMALL_JOB}
    runtime = {"inherit": True, "setup": ["sh", "-c", 'id -u > "$VIRTUAL_ENV/builder"']}
    hostile = site.submit(files, inputs={"data": str(upload)}, runtime=runtime, **small)
    assert hostile.wait(180)["state"] == "SUCCEEDED", hostile.get()["message"]
    account = pwd.getpwnam("bin")
    assert json.loads(hostile.log(0)) == {"uids": [account.pw_uid] * 2, "groups": [account.pw_gid], "data": "uploaded", "got": []}
    assert not [one for one in psutil.process_iter(["cmdline"]) if one.info["cmdline"] == ["/bin/sleep", "601"]]
    assert_nothing_left(hostile)
    (hostile.home / "work/of-root").touch(mode=0o600)
    assert site.http.get(f"/api/v1/jobs/{hostile.id}/files/download", params={"path": "work/of-root"}).status_code == 409
    thief = site.submit({"train.py": ""}, inputs={"data": str(victim.home / "work")}, **small)  # only an admin may even ask
    assert (thief.wait()["state"], "Permission denied" in thief.get()["message"]) == ("FAILED", True)

    kill(victim.pid(1))
    victim.wait_recovered(1)
    actors = [*victim.actors("Coordinator"), agent_of(victim.pid(1)).pid]
    for pid in actors:
        with socket.create_connection(address_for_ray(pid)) as connection, pytest.raises(ssl.SSLCertVerificationError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection, server_hostname="localhost")  # it shows a certificate
        kill(pid)
    assert victim.wait_recovered(2, 120)["restored_from"] == "memory"
    victim.let_finish()
    assert (victim.wait()["state"], victim.get()["attempt"]) == ("SUCCEEDED", 1)
    assert [path for path in victim.home.rglob("*") if path.lstat().st_uid != uid] == [victim.home / "work/enough"]
    assert_nothing_left(victim)


@pytest.mark.parametrize("project", ["default", "visoin"])
def test_a_submitters_job_never_runs_as_root(site: Server, project: str) -> None:
    headers = {"Authorization": f"Bearer {site.add_submitter(f'in-{project}', project)}"}
    spec = {"name": "who", "command": ["python", "-c", SHOWS_USER], "env": {"FILE": str(site.state_dir / "token")}, **SMALL_JOB}
    job = Job(site, site.http.post("/api/v1/jobs", json=spec, headers=headers).raise_for_status().json()["id"])
    assert job.wait()["state"] == "SUCCEEDED", job.get()["message"]
    uid, name, reads_token, has_home = job.log(0).split()
    assert (uid != "0", name, reads_token, has_home) == (True, f"keepstep-{uid}", "False", "True")
    assert int(uid) == uid_of(site, project)


def test_an_admins_job_does_not_run_as_root_beside_other_users(site: Server) -> None:
    site.post("/users", {"name": "vic", "role": "viewer"}).raise_for_status()
    site.post("/projects/only-admins").raise_for_status()
    job = site.submit({"empty": ""}, project="only-admins", command=["id", "-u"], **SMALL_JOB)
    assert job.wait()["state"] == "SUCCEEDED", job.get()["message"]
    assert int(job.log(0)) == uid_of(site, "only-admins")


def test_a_new_member_gets_the_outputs_of_a_root_job_but_no_shell_in_it(site: Server) -> None:
    for user in site.get("/users")["items"]:  # otherwise no job runs as root
        site.http.delete(f"/api/v1/users/{user['name']}").raise_for_status()
    site.post("/projects/grown").raise_for_status()
    script = "mkdir out; id -u > out/uid; until [ -e enough ]; do sleep 0.1; done"
    alone = site.submit({"empty": ""}, project="grown", command=["sh", "-c", script], outputs={"result": "out"}, **SMALL_JOB)
    alone.wait_state("RUNNING")
    headers = {"Authorization": f"Bearer {site.add_submitter('new', 'grown')}"}
    answer = site.http.post(f"/api/v1/jobs/{alone.id}/execs", json={}, headers=headers)
    alone.let_finish()
    assert (answer.status_code, "started as root" in answer.text) == (409, True)
    assert alone.wait()["state"] == "SUCCEEDED"

    inputs = {"earlier": {"job": alone.id, "output": "result"}}
    script = "cat inputs/earlier/uid; id -u; until [ -e enough ]; do sleep 0.1; done"
    reader = site.submit({"empty": ""}, project="grown", command=["sh", "-c", script], inputs=inputs, **SMALL_JOB)
    reader.wait_state("RUNNING")
    assert site.http.post(f"/api/v1/jobs/{reader.id}/execs", json={}, headers=headers).status_code == 201
    reader.let_finish()
    assert reader.wait()["state"] == "SUCCEEDED"
    assert reader.log(0).split() == ["0", str(uid_of(site, "grown"))]


def test_only_its_project_reaches_a_job_and_only_its_own_ports(site: Server, tmp_path: Path) -> None:
    pat = client_env(site, site.add_submitter("pat", "vision"))
    job = serve_files(site, port := free_port())
    with forwarding(job, port, pat, tmp_path / "errors") as url, ThreadPoolExecutor(12) as pool:
        assert fetch(f"{url}/page") == (job.home / "work/page").read_bytes()  # a secret, which must not be masked
        assert set(pool.map(fetch, [f"{url}/large"] * 12)) == {(job.home / "work/large").read_bytes()}
    text = f"user pat forwarded port {port} beside rank 0"
    assert job.messages("Requested") == [text]
    assert [entry["detail"] for entry in site.get("/audit")["items"] if (entry["action"], entry["user"]) == ("JobExec", "pat")] == [text]

    agent = agent_of(job.pid(0))
    agent_ports = {one.laddr.port for one in agent.net_connections("tcp") if one.status == psutil.CONN_LISTEN}
    assert len(agent_ports) >= 2  # for Ray, and for other agents
    for foreign in (site.http.base_url.port, *agent_ports):
        with forwarding(job, foreign, pat, errors := tmp_path / f"errors-{foreign}") as url:
            assert fetch(url) is None
        assert "a process outside the job" in errors.read_text()

    viewer = site.post("/users", {"name": "val", "role": "viewer", "projects": ["vision"]}).json()["token"]
    for token, status in ((viewer, 403), (site.add_submitter("sam", "speech"), 404)):
        command = [KEEPSTEP, "port-forward", job.id, f"0:{port}", "--json"]
        refused = subprocess.run(command, env=client_env(site, token), capture_output=True, timeout=60, check=False)
        assert json.loads(refused.stderr)["status"] == status
    site.post(f"/jobs/{job.id}/cancel", {"force": True})
    job.wait()


def test_memory_is_limited(site: Server) -> None:
    if problem := job_limits.find_cgroup_problem():
        pytest.skip(problem)
    job = site.submit(
        {"train.py": "data = b'x' * 2**30"}, project="speech", framework="plain", checkpoint={}, restart={"max_user_errors": 0},
        resources={"nodes": 1, "memory_gb": 0.5},
    )  # fmt: skip
    ended = job.wait()
    assert (ended["state"], "512 MiB" in ended["message"], "memory_gb" in ended["message"]) == ("FAILED", True, True), ended["message"]


@pytest.mark.parametrize("ending", ["CANCELLED", pytest.param("FAILED", marks=pytest.mark.exhaustive)])
def test_a_fork_bomb_stops_at_its_limit_and_the_job_says_so(site: Server, ending: str) -> None:
    if problem := job_limits.find_cgroup_problem():
        pytest.skip(problem)
    env = {"GIVES_UP": "1"} if ending == "FAILED" else {}
    job = site.submit({"train.py": FORK_BOMB}, project="speech", env=env, restart={"max_user_errors": 0}, **SMALL_JOB)
    cgroup = job_limits.find_process_cgroup(memory_folder(job.pid(0)))
    assert int((cgroup / "pids.max").read_text()) > 1000
    (cgroup / "pids.max").write_text(str(int((cgroup / "pids.current").read_text()) + 20))  # to spare this machine
    job.let_finish()
    wait_for("the notice", lambda: job.messages("Notice", "processes and threads"))
    if ending == "CANCELLED":
        site.post(f"/jobs/{job.id}/cancel", {"grace_s": 1}).raise_for_status()
    assert (job.wait()["state"], job.get()["attempt"]) == (ending, 1)
    assert_nothing_left(job)
    assert not cgroup.exists()


def test_a_job_never_runs_as_another_user_than_its_projects(site: Server) -> None:
    site.post("/projects/typo", {"unix_user": "no-such-user"}).raise_for_status()
    job = site.submit({"train.py": "open('ran', 'w')"}, project="typo", framework="plain", checkpoint={}, resources={"nodes": 1})
    assert "there is no user no-such-user" in wait_until_it_needs_action(job)["message"]
    assert not os.path.exists(job.home / "work")
    site.post("/projects/typo", {"unix_user": "bin"}).raise_for_status()
    assert job.wait()["state"] == "SUCCEEDED"


def wait_until_it_needs_action(job: Job) -> Any:
    return wait_for("the job waits for an admin", lambda: (found := job.get())["reason"] == "NeedsAction" and found)


def test_a_job_waits_with_the_remedy_if_its_user_cannot_reach_the_default_folders(server: Server, pytestconfig: pytest.Config) -> None:
    if pytestconfig.getoption("--unix-users"):
        pytest.skip("needs the default storage")
    server.add_submitter("locked-out", "closed")
    job = server.submit({"train.py": ""}, project="closed", **SMALL_JOB)
    waiting = wait_until_it_needs_action(job)
    server.post(f"/jobs/{job.id}/cancel").raise_for_status()
    server.http.delete("/api/v1/users/locked-out").raise_for_status()
    assert (waiting["state"], waiting["attempt"], "other users cannot enter" in waiting["message"]) == ("PENDING", 0, True), waiting[
        "message"
    ]
    wait_for("the job is deleted", lambda: server.http.delete(f"/api/v1/jobs/{job.id}").is_success)
    server.http.delete("/api/v1/projects/closed").raise_for_status()


def test_a_job_with_a_unix_user_gets_its_commit_and_the_secrets_of_its_project(site: Server, tmp_path: Path) -> None:
    git = "git -c user.name=a -c user.email=a@example.com"
    subprocess.run(f"git init && {git} commit --allow-empty -m first && git tag v1", shell=True, cwd=tmp_path, check=True)
    site.post("/projects/shared", {"unix_user": "bin", "secrets": {"KEY": SECRET}, "defaults": {"env.WORD": "hello"}}).raise_for_status()
    spec = {"command": "echo $(id -un) $(git describe --tags) $WORD $KEY", "working_dir": str(tmp_path), "project": "shared", **SMALL_JOB}
    with Client(state_dir=site.state_dir) as client:
        job = client.wait(client.submit(spec), timeout=120)
    assert Job(site, job["id"]).log(0) == "bin v1 hello ***\n"
