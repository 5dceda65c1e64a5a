"""KeepStep on local nodes, with any script."""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import psutil

from keepstep.client.client import Client
from systems.system import SCRIPTS, START_LIMIT_S, Job, Service, environment, program, wait_for
from workers.system.processes import MARK

KEEPSTEP = ("-P", "-m", "keepstep.cli.main")
RESERVE_LIMIT_S = 300.0
IDLE_S = 3.0  # a launcher that uses no CPU for this long has finished its imports
POLL_S = 0.5  # a faster look at the server would take CPU time from the job


@dataclass(frozen=True)
class KeepStep:
    """``checkpoint``, ``env``, ``runtime``, ``framework``: as in the job spec. ``resources``: further fields of that section.

    ``extra_node``: there is one more node, and kills hit whole nodes."""

    name: str
    script: str
    checkpoint: Mapping[str, Any]
    nodes: int = 2
    env: Mapping[str, str] = field(default_factory=dict)
    extra_node: Literal["free", "spare"] | None = None
    runtime: Mapping[str, Any] | None = None
    memory_gb: int = 1
    gpus_per_node: int = 0
    unix_user: bool = False
    framework: str = "pytorch"
    resources: Mapping[str, Any] = field(default_factory=dict)

    @contextmanager
    def up(self, folder: Path) -> Iterator[Service]:
        env = environment()
        if self.unix_user:
            folder.parent.chmod(0o711)
            env |= {"KEEPSTEP_STORAGE": f"{folder}-storage", "KEEPSTEP_NODE_CACHE": f"{folder}-cache"}
        folder.chmod(0o700)
        with (folder / "output").open("w") as output:
            command = [*KEEPSTEP, "up", "--nodes", str(self.nodes + bool(self.extra_node)), "--port", "0", "--state-dir", str(folder)]
            command += ["--gpus-per-node", str(self.gpus_per_node)]
            with program(*command, env=env, output=output):
                try:
                    record = folder / "server.json"
                    wait_for(record.exists, START_LIMIT_S, "keepstep up")
                    client = Client(json.loads(record.read_text())["address"], (folder / "token").read_text().strip())
                    if self.unix_user and (warning := client.add_user("ann", "submitter")["warning"]):
                        raise RuntimeError(warning)
                    yield _Server(client, folder, self)
                    client.close()
                finally:
                    _keepstep("down", "--force", "--state-dir", str(folder))


class _Server:
    def __init__(self, client: Client, state_dir: Path, system: KeepStep) -> None:
        self._client, self._state_dir, self._system = client, state_dir, system

    @contextmanager
    def submit(self, folder: Path, ranks: int) -> Iterator[Job]:
        if self._system.unix_user:
            folder.chmod(0o1777)  # the ranks log their steps here
        spec = folder / "job.json"
        spec.write_text(json.dumps(self._spec(folder, ranks)))
        at = time.time()
        job = _keepstep("submit", "-d", "-f", str(spec), "--state-dir", str(self._state_dir)).strip()
        free_node = FreeNode(self._client, job)
        repairs = {None: None, "spare": lambda: repair(self._client), "free": free_node.await_ready}
        try:
            yield Job(folder, ranks, at, lambda: list(self._client.incidents(job)), repairs[self._system.extra_node])
        finally:
            if (ended := self._client.get(job))["state"] == "FAILED":
                raise RuntimeError(f"the job failed: {ended['message']}")
            self._client.cancel(job, force=True)
            wait_for(lambda: self._client.get(job)["state"] == "CANCELLED", START_LIMIT_S, "the end of the job")

    def _spec(self, folder: Path, ranks: int) -> dict[str, Any]:
        system = self._system
        return {
            "name": folder.name,
            "framework": system.framework,
            "command": ["python", system.script],
            "working_dir": str(SCRIPTS),
            "env": {"OMP_NUM_THREADS": "1", "BENCH_FOLDER": str(folder), **system.env},
            "resources": {
                "nodes": system.nodes,
                "processes_per_node": ranks // system.nodes,
                "memory_gb": system.memory_gb,
                "spare_nodes": int(system.extra_node == "spare"),
                **system.resources,
            },
            "checkpoint": dict(system.checkpoint),
            "runtime": system.runtime,
            "restart": {"max_infrastructure": 100},
        }


class FreeNode:
    """The node that takes over when a job loses one. Real losses are hours apart, so each one finds that node ready."""

    def __init__(self, client: Client, job_id: str) -> None:
        self._client = client
        self._job_id = job_id

    def await_ready(self) -> None:
        """Wait until the job's reserve has finished its imports. Call it before each kill. Raises TimeoutError."""
        repair(self._client)
        wait_for(self._is_reserve_idle, RESERVE_LIMIT_S, "the reserve on the free node", POLL_S)

    def _is_reserve_idle(self) -> bool:
        before = self._read_reserve_cpu_s()
        time.sleep(IDLE_S)
        return before > 0 and abs(self._read_reserve_cpu_s() - before) < 0.05

    def _read_reserve_cpu_s(self) -> float:
        """Return the CPU time of the job's processes on its newest node, or 0 if it has no reserve."""
        cpu_s_by_index: Counter[int] = Counter()
        for process in psutil.process_iter(["environ", "cpu_times"]):
            mark = (process.info["environ"] or {}).get(MARK, "")  # <job>.<attempt>.<index>@<owner>
            if mark.startswith(f"{self._job_id}.") and process.info["cpu_times"]:
                cpu_s_by_index[int(mark.split("@")[0].split(".")[2])] += process.info["cpu_times"].user
        nodes = self._client.get(self._job_id)["spec"]["resources"]["nodes"]
        return cpu_s_by_index[max(cpu_s_by_index)] if len(cpu_s_by_index) > nodes else 0.0


def repair(client: Client) -> None:
    """Wait until a killed node is back, and a drill is over. Clear their history, or KeepStep would cordon a node as flapping."""
    wait_for(lambda: all(node["status"] not in ("draining", "drained") for node in client.nodes()), START_LIMIT_S, "the end of the drill")
    wait_for(lambda: all(node["state"] == "READY" for node in client.nodes()), START_LIMIT_S, "the return of the node")
    for node in client.nodes():
        client.clear_node(node["name"], "the benchmark killed it")


def _keepstep(*command: str) -> str:
    return subprocess.run([sys.executable, *KEEPSTEP, *command], env=environment(), check=True, stdout=subprocess.PIPE, text=True).stdout
