"""A real server with local Ray nodes for the end-to-end tests, and small scripts as jobs.

Use the ``server`` fixture if you can: a new cluster and its import of a framework cost more than most tests.
"""

import io
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from tests.orchestrator.database.postgres import postgres  # noqa: F401, a fixture for here too
from tests.users import needs_root, readable_python
from tests.waiting import wait_for
from workers.system.processes import AGENT_MARK, SHARED

SCRIPTS = Path(__file__).parent / "scripts"
ROUND_STEPS = 30  # on several nodes, short steps get no snapshot during a round; one lost step is usual
EXAMPLES = Path(__file__).parents[2] / "examples"
FINAL_STATES = ("SUCCEEDED", "FAILED", "CANCELLED")
KEEPSTEP = str(Path(sys.executable).with_name("keepstep"))
AS_MODULE = (sys.executable, "-P", "-m", "keepstep.cli.main")  # the environments for stacks and CUDA have no such script
# Otherwise each restart of a server or node starts monitors, which check their nodes and import all frameworks.
MONITORS_ON_DEMAND = "start_delay_seconds = 3600\npoll_seconds = 1\n"


class Server:
    """``keepstep up`` as a process of its own, and its REST interface."""

    def __init__(self, state_dir: Path, nodes: int = 2, gpus: int = 0, **settings: str) -> None:
        """``settings``: variables of its environment."""
        self.state_dir, self.settings = state_dir, settings
        self.storage, self.nodes, self.gpus = state_dir / "storage", nodes, gpus
        self.process: subprocess.Popen[bytes] | None = None
        self.http = httpx.Client()
        self.prefix: tuple[str, ...] = ()  # of the command that starts it

    def up(self, program: tuple[str, ...] = AS_MODULE, port: int = 0, with_size: bool = True) -> None:
        env = {k: v for k, v in os.environ.items() if not k.startswith(("KEEPSTEP_", "RAY_"))} | self.settings
        (self.state_dir / "server.json").unlink(missing_ok=True)
        log = (self.state_dir / "up.log").open("ab")
        gpus = ["--gpus-per-node", str(self.gpus)] if self.gpus else []
        size = ["--nodes", str(self.nodes), *gpus] if with_size else []
        self.process = subprocess.Popen(
            [*self.prefix, *program, "up", *size, "--port", str(port), "--state-dir", str(self.state_dir)],
            stdout=log,
            stderr=log,
            env=env,
        )
        wait_for("the server answers", self._answers, 90)

    def _answers(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, (self.state_dir / "up.log").read_text()
        try:
            record = json.loads((self.state_dir / "server.json").read_text())
            address, certificate = record["address"], record.get("certificate")
            verify = ssl.create_default_context(cafile=certificate) if certificate else True
            self.http.close()
            token = (self.state_dir / "token").read_text().strip()
            self.http = httpx.Client(
                base_url=address, headers={"Authorization": f"Bearer {token}"}, timeout=30, verify=verify, trust_env=False
            )
            return self.http.get("/readyz").status_code == 200
        except OSError, ValueError, httpx.HTTPError:
            return False

    def kill(self) -> None:
        """SIGKILL to the server; jobs go on."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def down(self, force: bool = False) -> None:
        self.http.close()
        command = [*AS_MODULE, "down", *["--force"] * force, "--state-dir", str(self.state_dir)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        if self.process is not None:
            self.process.wait(20)

    def reset(self) -> None:
        """Undo what a test may leave behind: a dead server, open jobs, and nodes that are lost, suspect or cordoned."""
        assert self.process is not None
        if self.process.poll() is not None:
            self.up()
        jobs = [Job(self, job["id"]) for job in self.get("/jobs")["items"] if job["state"] not in FINAL_STATES]
        for job in jobs:
            self.post(f"/jobs/{job.id}/cancel", {"force": True})
        for job in jobs:
            job.wait()
        wait_for("all nodes are back", lambda: [node["state"] for node in self.get("/nodes")["items"]] == ["READY"] * self.nodes)
        self.clear_node_conditions()

    def clear_node_conditions(self) -> None:
        """Without this, KeepStep would cordon a node that failed in the jobs of two tests."""
        for node in self.get("/nodes")["items"]:
            if node["conditions"]:
                self.post(f"/nodes/{node['name']}/check", {"reason": "the next test", "clear": True})
            self.post(f"/nodes/{node['name']}/uncordon", {"reason": "the next test"})

    def start_monitor(self, name: str) -> None:
        """Start a node's monitor by asking for a check, and wait for the result."""
        self.post(f"/nodes/{name}/check", {"reason": "a test"}).raise_for_status()
        wait_for("the check has ended", lambda: not self.get(f"/nodes/{name}")["pending_check"])

    def get(self, path: str, **params: Any) -> Any:
        response = self.http.get(f"/api/v1{path}", params=params)
        response.raise_for_status()
        return response.json()

    def post(self, path: str, body: Any = None) -> httpx.Response:
        return self.http.post(f"/api/v1{path}", json=body)

    def add_submitter(self, name: str, project: str) -> str:
        """Return the new user's token."""
        answer = self.post("/users", {"name": name, "role": "submitter", "projects": [project]})
        return str(answer.raise_for_status().json()["token"])

    def cluster_id(self) -> str:
        """In the environment of every process of the cluster."""
        return str(json.loads((self.state_dir / "cluster.json").read_text())["id"])

    def log_tail(self, job: Job, rank: int) -> str:
        """As the server shows it."""
        response = self.http.get(f"/api/v1/jobs/{job.id}/logs", params={"rank": rank, "tail": 20})
        return response.raise_for_status().text

    def bundle(self, files: dict[str, bytes]) -> str:
        packed = io.BytesIO()
        with zipfile.ZipFile(packed, "w") as archive:
            for name, data in files.items():
                archive.writestr(name, data)
        digest = sha256(packed.getvalue()).hexdigest()
        self.http.put(f"/api/v1/bundles/{digest}", content=packed.getvalue()).raise_for_status()
        return digest

    def submit(self, files: dict[str, str], **spec: Any) -> Job:
        """A job of the given files; ``spec`` overrides the default of two plain ranks in two nodes."""
        resources = {"nodes": 2, "processes_per_node": 1, "cpus_per_node": 1, "memory_gb": 1} | spec.pop("resources", {})
        body = {
            "name": "test",
            "framework": "pytorch",
            "command": ["python", "train.py"],
            "bundle": self.bundle({name: text.encode() for name, text in files.items()}),
            "resources": resources,
            "checkpoint": {"every_steps": 20},
        } | spec
        response = self.post("/jobs", body)
        assert response.status_code == 201, response.text
        return Job(self, response.json()["id"])

    def submit_script(self, name: str, fault: str = "", **spec: Any) -> Job:
        """Submit one of ``scripts``. By default it has two ranks on one node, so one launcher is enough."""
        env = {"FAULT": fault, "OMP_NUM_THREADS": "1"} | spec.pop("env", {})
        resources = {"nodes": 1, "processes_per_node": 2} | spec.pop("resources", {})
        return self.submit({"train.py": (SCRIPTS / f"{name}.py").read_text()}, env=env, resources=resources, **spec)

    def submit_counter(self, **spec: Any) -> Job:
        """Submit a job without a framework that prints steps until ``let_finish``."""
        return self.submit_script("counts", framework="plain", checkpoint={}, **spec)

    def submit_training(self, **spec: Any) -> Job:
        """One rank on each of two nodes; a snapshot after every step."""
        checkpoint = {"snapshot_every_steps": 1} | spec.pop("checkpoint", {})
        resources = {"nodes": 2, "processes_per_node": 1} | spec.pop("resources", {})
        return self.submit_script("trains", checkpoint=checkpoint, resources=resources, **spec)

    def submit_example(self, name: str, command: list[str], **spec: Any) -> Job:
        folder = EXAMPLES / name
        files = {str(p.relative_to(folder)): p.read_text() for p in folder.rglob("*") if p.suffix == ".py"}
        return self.submit(files, command=command, env={"OMP_NUM_THREADS": "1"}, name=name.replace("_", "-"), **spec)


class Job:
    """A submitted job."""

    def __init__(self, server: Server, job_id: str) -> None:
        self.server, self.id = server, job_id
        self.home = server.storage / "jobs" / job_id

    def get(self) -> dict[str, Any]:
        return self.server.get(f"/jobs/{self.id}")

    def items(self, what: str) -> list[dict[str, Any]]:
        """All of a list, oldest first."""
        items = self.server.get(f"/jobs/{self.id}/{what}", limit=200)["items"]
        return sorted(items, key=lambda i: i.get("generation") or 0) if what == "incidents" else items

    def reasons(self) -> list[str]:
        return [e["reason"] for e in self.items("events")]

    def messages(self, reason: str, part: str = "") -> list[str]:
        """Return the messages of the events with this reason that contain ``part``, oldest first."""
        events = sorted(self.items("events"), key=lambda event: event["id"])
        return [event["message"] for event in events if event["reason"] == reason and part in event["message"]]

    def wait(self, limit_s: float = 90.0) -> dict[str, Any]:
        return wait_for(f"{self.id} is final", lambda: (job := self.get())["state"] in FINAL_STATES and job, limit_s)

    def wait_state(self, state: str, limit_s: float = 60.0) -> dict[str, Any]:
        return wait_for(f"{self.id} is {state}", lambda: (job := self.get())["state"] == state and job, limit_s)

    def wait_step(self, step: int, limit_s: float = 60.0) -> None:
        wait_for(f"{self.id} made step {step}", lambda: (self.get()["step"] or 0) >= step, limit_s)

    def let_finish(self) -> None:
        """End a script that runs until the file ``enough`` exists."""
        (self.home / "work" / "enough").touch()

    def wait_recovered(self, count: int, limit_s: float = 60.0) -> dict[str, Any]:
        """Return the newest incident, once the job has recovered from ``count`` of them."""

        def newest_if_all_recovered() -> Any:
            done = [i for i in self.items("incidents") if i["recovery_seconds"]]
            return len(done) == count and done[-1]

        return wait_for(f"recovery {count}", newest_if_all_recovered, limit_s)

    def pid(self, rank: int) -> int:
        return wait_for("a pid", lambda: next((r["pid"] for r in self.items("ranks") if r["rank"] == rank and r["ended_at"] is None), None))

    def log(self, rank: int, generation: int | None = None) -> str:
        pattern = f"a*/g{'*' if generation is None else generation}/rank-{rank}.log"
        paths = sorted((self.home / "logs").glob(pattern), key=lambda p: [int(n) for n in re.findall(r"\d+", "/".join(p.parts[-3:]))])
        return "".join(p.read_bytes().decode("utf-8", "replace") for p in paths)

    def steps(self, rank: int) -> list[int]:
        return [int(n) for n in re.findall(r"^step=(\d+) ", self.log(rank), re.M)]

    def recorded_steps(self, rank: int) -> list[int]:
        """Return the steps that a rank of ``submit_training`` wrote to its file, with repeats."""
        return [int(line) for line in (self.home / "work" / f"steps-{rank}").read_text().splitlines()]

    def processes(self) -> list[int]:
        """Living processes that carry the job's id in their environment."""
        found = []
        for folder in Path("/proc").iterdir():
            if folder.name.isdigit():
                try:
                    environment = (folder / "environ").read_bytes()
                except OSError:
                    continue
                if self.id.encode() in environment:
                    found.append(int(folder.name))
        return found

    def assert_nothing_left(self) -> None:
        """No process and no shared memory of the job."""
        wait_for("no process is left", lambda: not self.processes(), 10)
        wait_for("no shared memory is left", lambda: not list(SHARED.glob(f"*/{self.id}*")), 10)

    def assert_nan_rolls_back_once(self) -> None:
        """Make a script report NaN from now on. The job needs ``stop_on_nan``."""
        wait_for("a checkpoint", lambda: self.get()["checkpoint_step"])
        (self.home / "work" / "nan").touch()
        assert self.wait(180)["state"] == "FAILED"
        *_, first, second = self.items("incidents")
        assert (first["cause"], second["cause"]) == ("non_finite", "non_finite")
        assert 0 < first["resumed_step"] < int(re.findall(r"(?:since step|steps \d+ to) (\d+)", first["message"])[0])
        assert "NonFinite" in self.reasons()
        assert self.messages("Notice", "going back to the checkpoint")

    def assert_cancel_ends_a_sleeper(self, file: str) -> None:
        """Make a rank sleep, so that SIGTERM cannot end it, and cancel the job. The script sleeps when ``file`` appears."""
        before = len(self.items("incidents"))
        (asleep := self.home / "work" / file).touch()
        wait_for("a rank sleeps", lambda: not asleep.exists())
        self.server.post(f"/jobs/{self.id}/cancel", {"grace_s": 2}).raise_for_status()
        assert (self.wait()["state"], len(self.items("incidents"))) == ("CANCELLED", before)
        assert self.messages("Stopping", "sent SIGKILL")
        self.assert_nothing_left()

    def actors(self, kind: str) -> list[int]:
        """Pids of Ray actors in this server's cluster: kind is Coordinator or Agent. One job runs at a time in these tests."""
        cluster = self.server.cluster_id().encode()
        found = []
        for folder in Path("/proc").iterdir():
            if folder.name.isdigit():
                try:
                    if (folder / "cmdline").read_bytes().startswith(f"ray::{kind}".encode()) and cluster in (
                        folder / "environ"
                    ).read_bytes():
                        found.append(int(folder.name))
                except OSError:
                    continue
        return found


def weights_hash(job: Job) -> str:
    """Return the hash of the final weights, which rank 0 printed."""
    found = re.findall(r"^weights=(\w{64})$", job.log(0), re.M)
    assert len(set(found)) == 1
    return str(found[0])


@contextmanager
def running_server(state_dir: Path, nodes: int = 2, gpus: int = 0, **settings: str) -> Iterator[Server]:
    """A server that is up, with a cluster of its own unless the settings name one; afterwards there is neither."""
    state_dir.mkdir(exist_ok=True)
    if not gpus and not (rules := state_dir / "health.toml").exists():  # GPU nodes need a check before their first job
        rules.write_text(MONITORS_ON_DEMAND)
    server = Server(state_dir, nodes=nodes, gpus=gpus, **settings)
    try:
        server.up()
        yield server
    finally:
        server.down(force=True)


@contextmanager
def running_multiuser_server(state_dir: Path, nodes: int = 2, **settings: str) -> Iterator[Server]:
    """Like ``running_server``, with a Python, a storage and a cache that the Unix users of projects can reach."""
    (state_dir / "health.toml").write_text(MONITORS_ON_DEMAND)
    with tempfile.TemporaryDirectory(prefix="keepstep-storage-", dir="/tmp") as folder:
        Path(folder).chmod(0o711)
        server = Server(state_dir, nodes=nodes, KEEPSTEP_STORAGE=f"{folder}/storage", KEEPSTEP_NODE_CACHE=f"{folder}/cache", **settings)
        server.storage = Path(folder, "storage")
        server.prefix = readable_python(Path(folder, "empty"))
        try:
            server.up()
            yield server
        finally:
            server.down(force=True)
            for home in Path(folder).glob("cache-home.*"):
                for links in Path("/tmp").glob(f"keepstep-*{home.suffix}"):
                    shutil.rmtree(links)


def uses_shared_cluster(item: pytest.Item) -> bool:
    return "shared_server" in getattr(item, "fixturenames", ())


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run the tests of the shared cluster last, so that each worker of pytest has one cluster at a time."""
    items.sort(key=uses_shared_cluster)
    if config.getoption("--unix-users"):
        items[:] = filter(uses_shared_cluster, items)
        for item in items:
            item.add_marker(needs_root)


@pytest.fixture(scope="session")
def shared_server(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[Server]:
    """For fixtures that outlive a test. Tests use ``server``. A core costs 1 per second."""
    with_users = pytestconfig.getoption("--unix-users")
    start = running_multiuser_server if with_users else running_server
    with start(tmp_path_factory.mktemp("server"), nodes=3, KEEPSTEP_PRICES='[{"cpu_hour": 3600}]') as server:
        if with_users:
            server.add_submitter("ann", "*")
        yield server


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    """With ``--unix-users``, a folder in which jobs can read and write too."""
    if not request.config.getoption("--unix-users"):
        return tmp_path
    folder: Path = request.getfixturevalue("open_place")
    folder.chmod(0o777)
    return folder


@pytest.fixture
def server(shared_server: Server) -> Iterator[Server]:
    """The shared server with three nodes. A test may kill the server and its nodes, but not the head."""
    yield shared_server
    try:
        shared_server.reset()
    except Exception:  # the next tests must not fail too
        shared_server.down(force=True)
        shared_server.up()
        raise


@pytest.fixture
def own_server(tmp_path: Path) -> Iterator[Server]:
    """For a test that needs a new cluster."""
    with running_server(tmp_path / "state") as server:
        yield server


def agent_of(pid: int) -> psutil.Process:
    """Return the agent of a rank or launcher. In a container, it is not their ancestor."""
    return psutil.Process(int(psutil.Process(pid).environ()[AGENT_MARK]))


def raylet_above(worker: int) -> psutil.Process:
    """Return the raylet of a Ray worker."""
    return next(above for above in psutil.Process(worker).parents() if above.name() == "raylet")


def kill(pid: int) -> float:
    """SIGKILL; returns when, in Unix seconds."""
    at = time.time()
    os.kill(pid, signal.SIGKILL)
    return at
