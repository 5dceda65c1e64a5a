"""A real cluster as its users see it: the command line, and REST through ``keepstep.Client``."""

import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

import keepstep
from tests.promises.bare import SCRIPTS, clean_environment, find_weights, free_port
from tests.waiting import wait_for

KEEPSTEP = Path(sys.executable).with_name("keepstep")
ENDED = ("SUCCEEDED", "FAILED", "CANCELLED")
LIMIT_S = 120  # only a guard against hangs
STATE_POLL_S = 2  # it only ends a hopeless wait early, and each request takes CPU from the job
# A monitor's first check imports each framework. So monitors start only when a test asks for a check.
HEALTH_SETTINGS = "start_delay_seconds = 3600\npoll_seconds = 0.5\nload_seconds = 0.5\n"

# Both train for minutes, unless the test lets them finish.
WALK = "python walk.py 400"
DDP = "python with_torch.py ddp 400"
ON_TWO_NODES: dict[str, Any] = {"framework": "pytorch", "resources": {"nodes": 2}}


class Cluster:
    """``keepstep up`` with local nodes. All its processes inherit the variable NOTES, which tells them from others."""

    def __init__(self, folder: Path, size: int, settings: dict[str, str]) -> None:
        self.size = size
        self.state = folder / "state"
        self.notes = folder / "notes"
        self.log = folder / "up.log"
        self.env = clean_environment() | {"KEEPSTEP_STATE_DIR": str(self.state), "NOTES": str(self.notes)} | settings
        self.client = keepstep.Client(state_dir=self.state)

    def start_server(self) -> None:
        port = free_port()
        self.address = f"http://127.0.0.1:{port}"
        command = [KEEPSTEP, "up", "--nodes", str(self.size), "--port", str(port)]
        with self.log.open("a") as log:
            self.server = subprocess.Popen(command, env=self.env, stdout=log, stderr=log)
        wait_for("the server is ready", self._is_ready, LIMIT_S)

    def _is_ready(self) -> bool:
        assert self.server.poll() is None, self.log.read_text()
        try:
            return httpx.get(f"{self.address}/readyz", trust_env=False, verify=False).is_success
        except httpx.TransportError:
            return False

    def kill_server(self) -> None:
        self.server.kill()
        self.server.wait()

    def run(self, arguments: str, cwd: Path | None = None) -> str:
        """Run a ``keepstep`` command that must succeed, and return its output."""
        done = subprocess.run([KEEPSTEP, *shlex.split(arguments)], env=self.env, cwd=cwd, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def post(self, path: str, body: Any, headers: dict[str, str]) -> Any:
        token = (self.state / "token").read_text().strip()
        headers = headers | {"Authorization": f"Bearer {token}"}
        return httpx.post(f"{self.address}/api/v1{path}", json=body, headers=headers, trust_env=False, timeout=60).raise_for_status().json()

    def submit(self, command: str | list[str], hold_at: Iterable[int] = (), **spec: Any) -> Job:
        """Submit a command with the folder ``scripts``. Its ranks wait once inside each step of ``hold_at``."""
        submitted = self.client.submit({"command": command, "working_dir": str(SCRIPTS), "framework": "plain"} | spec)
        return self.follow(submitted["id"], hold_at)

    def follow(self, job_id: str, hold_at: Iterable[int] = ()) -> Job:
        """Give a new job its folder of notes, which its script waits for."""
        draft = self.notes / "draft"
        draft.mkdir(parents=True)
        for step in hold_at:
            (draft / f"hold-{step}").touch()
        return Job(self.client, job_id, draft.rename(self.notes / job_id))

    def cordon_all_nodes(self) -> None:
        for node in self.client.nodes():
            self.client.cordon(node["name"], "a test")

    def uncordon_all_nodes(self) -> None:
        for node in self.client.nodes():
            self.client.uncordon(node["name"], "a test", force=True)

    def check_node(self, name: str) -> str:
        """Ask for a check, and return its result. The node's monitor runs from then on."""
        self.client.check_node(name, "a test")
        wait_for("the check has ended", lambda: not self.client.node(name)["pending_check"], LIMIT_S)
        return self.client.node(name)["last_check"]["status"]

    def reset(self) -> None:
        """Undo what a test may leave behind: a dead server, open jobs, and nodes that are lost, suspect or cordoned."""
        if self.server.poll() is not None:
            self.start_server()
        for job in self.client.list():
            if job["state"] not in ENDED:
                self.client.cancel(job["id"], force=True)
        wait_for("all jobs have ended", lambda: all(job["state"] in ENDED for job in self.client.list()), LIMIT_S)
        wait_for("all nodes are back", lambda: [node["state"] for node in self.client.nodes()] == ["READY"] * self.size, LIMIT_S)
        for node in self.client.nodes():
            if node["conditions"]:
                self.client.clear_node(node["name"], "the next test")
        self.uncordon_all_nodes()
        shutil.rmtree(self.notes, ignore_errors=True)


@contextmanager
def run_cluster(folder: Path, size: int, health: str = HEALTH_SETTINGS, **settings: str) -> Iterator[Cluster]:
    cluster = Cluster(folder, size, settings)
    cluster.state.mkdir(mode=0o700)
    (cluster.state / "health.toml").write_text(health)
    try:
        cluster.start_server()
        yield cluster
    finally:
        cluster.client.close()
        cluster.run("down --force")
        cluster.server.wait(LIMIT_S)


class Job:
    """What REST says about a job, and what its script has noted through ``scripts/witness.py``."""

    def __init__(self, client: keepstep.Client, job_id: str, notes: Path) -> None:
        self.client = client
        self.id = job_id
        self.notes = notes

    def get(self) -> Any:
        return self.client.get(self.id)

    def log(self) -> str:
        return self.client.logs(self.id, rank=0)

    def incidents(self) -> list[Any]:
        """Return the incidents, oldest first."""
        return sorted(self.client.incidents(self.id), key=lambda incident: incident["at"])

    def checkpoints(self) -> list[Any]:
        """Return the checkpoints, newest first."""
        return list(self.client.checkpoints(self.id))

    def warnings(self) -> set[str]:
        return {warning["reason"] for warning in self.get()["warnings"]}

    def ranks(self) -> dict[int, Any]:
        """Return the ranks that are alive."""
        return {rank["rank"]: rank for rank in self.client.ranks(self.id) if rank["pid"] and Path(f"/proc/{rank['pid']}").exists()}

    def rank(self, number: int) -> Any:
        return self.wait_until(f"rank {number} runs", lambda: self.ranks().get(number))

    def noted_lines(self, rank: int) -> list[list[int]]:
        """Return each step that a rank has really run, followed by its details. This needs no server."""
        file = self.notes / f"steps-{rank}"
        return [list(map(int, line.split())) for line in file.read_text().splitlines()] if file.exists() else []

    def steps(self) -> list[int]:
        return [line[0] for line in self.noted_lines(0)]

    def has_run_twice(self) -> bool:
        """Return whether two processes ever trained as the same rank at the same time."""
        return (self.notes / "twice").exists()

    def leave_note(self, name: str) -> None:
        (self.notes / name).touch()

    def describe(self) -> str:
        events = [f"{event['reason']}: {event['message']}" for event in self.client.events(self.id)]
        return "\n".join([*events[-40:], self.client.logs(self.id, tail=25)[-6000:]])

    def wait_until(self, what: str, check: Callable[[], Any]) -> Any:
        """Return the first true answer of ``check``. Fail with the job's story as soon as the job has ended without one."""

        state, state_read_at = None, time.monotonic()

        def check_while_active() -> Any:
            nonlocal state, state_read_at
            if time.monotonic() > state_read_at + STATE_POLL_S:
                state, state_read_at = self.get()["state"], time.monotonic()
            answer = check()
            assert answer or state not in ENDED, f"the job is {state}, but the test waits until {what}"
            return answer

        try:
            return wait_for(what, check_while_active, LIMIT_S)
        except AssertionError as error:
            error.add_note(self.describe())
            raise

    def wait_for_state(self, *states: str) -> Any:
        self.wait_until(f"it is {' or '.join(states)}", lambda: self.get()["state"] in states)
        return self.get()

    def wait_for_end(self) -> Any:
        return self.wait_for_state(*ENDED)

    def wait_for_new_steps(self, count: int = 5) -> None:
        goal = max(self.steps(), default=0) + count
        self.wait_until(f"it has run step {goal}", lambda: goal in self.steps())

    def wait_for_hold(self, step: int, ranks: int = 1) -> None:
        self.wait_until(f"it is inside step {step}", lambda: len(list(self.notes.glob(f"held-{step}-*"))) == ranks)

    def wait_for_checkpoints(self, count: int) -> None:
        self.wait_until(f"it has {count} checkpoints", lambda: len(self.checkpoints()) >= count)

    def wait_for_recovery(self, number: int = 1) -> Any:
        """Return the job's incident of this number, once the job has recovered from it."""
        self.wait_until(f"recovery {number} is over", lambda: any(each["recovery_seconds"] for each in self.incidents()[number - 1 :]))
        return self.incidents()[number - 1]

    def suspend(self) -> None:
        self.client.suspend(self.id)
        self.wait_for_state("SUSPENDED")

    def finish(self) -> str:
        """Let the script run at full speed, require that the job succeeds, and return the digest of its weights."""
        self.leave_note("hurry")
        self.wait_for_state("SUCCEEDED")
        assert not self.has_run_twice()
        return find_weights(self.log())
