"""Runs the training under KeepStep, torchrun or Ray Train. systemd restarts the services of all three."""

import json
import sys
import threading
from abc import ABC, abstractmethod
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import psutil

from benchmarks.bad_month.progress import Progress
from benchmarks.bad_month.schedule import RANKS
from tests.cluster.conftest import FINAL_STATES, Job
from tests.cluster.deployed import PostgresS3Cluster
from tests.cluster.hosts import NETWORK, Hosts

HEAD, WORKERS = 1, tuple(range(2, RANKS + 3))  # one is free
HOSTS = (HEAD, *WORKERS)
FOLDER, STORAGE = "/srv/month", "/srv/storage"
SCRIPT = Path(__file__).parents[1] / "scripts" / "month_training.py"
CHECKPOINT_EVERY = 50  # steps between the peers' checkpoints, and the unit of some faults' waits
VARIABLES = {"OMP_NUM_THREADS": "1", "BENCH_PAUSE_S": "0.2"}
PEER_VARIABLES = VARIABLES | {
    "BENCH_CHECKPOINT_EVERY": str(CHECKPOINT_EVERY),
    "BENCH_STORAGE": STORAGE,
    "BENCH_RANKS": str(RANKS),
    "PYTHONPATH": str(SCRIPT.parent),
    "HOME": "/root",
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # or restarted ranks may wait for addresses of dead ones
    "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.1",
    "RAY_health_check_timeout_ms": "1000",  # sooner than by default
    "RAY_AUTH_MODE": "token",
    "RAY_AUTH_TOKEN": "token-for-tests-0123456789",
}


class System(ABC):
    head_unit, worker_unit = "head", "worker"
    control_units: tuple[str, ...] = ()

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.progress = Progress(hosts.shared / Path(FOLDER).name)
        self.progress.folder.mkdir()
        self.progress.folder.chmod(0o777)

    @abstractmethod
    def start(self) -> None: ...

    def intervene(self) -> None:
        """Do what a person would do about a job that stands still."""
        self.hosts.run(HEAD, f"systemctl restart {' '.join((self.head_unit, *self.control_units))}", 300)
        for host in WORKERS:
            self.hosts.run(host, f"systemctl restart {self.worker_unit}", 300)

    def kill_units(self, host: int, *units: str) -> None:
        for unit in units:
            self.hosts.run(host, f"systemctl kill --signal=KILL {unit} || true")

    def kill_agent(self, host: int) -> None:
        self.kill_units(host, self.worker_unit)

    def log_xid(self, host: int) -> None:
        """The peers read no XIDs, so they only see the rank fail."""
        (self.progress.folder / f"gpu_error-host-{host}").touch()

    def kill_control(self) -> None:
        self.kill_units(HEAD, *self.control_units)

    def save_records(self, folder: Path) -> None:
        for host in HOSTS:
            (folder / f"journal-{host}.txt").write_text(self.hosts.run(host, "journalctl --no-pager"))

    def _add_unit(self, host: int, name: str, arguments: str) -> None:
        variables = " ".join(f"{key}={value}" for key, value in PEER_VARIABLES.items())
        service = f"ExecStart={sys.executable} {arguments}\nEnvironment={variables}\nRestart=always\nRestartSec=2\nTimeoutStopSec=10"
        unit = f"[Unit]\nStartLimitIntervalSec=0\n[Service]\n{service}\nLimitNOFILE=65536\n[Install]\nWantedBy=multi-user.target"
        self.hosts.run(host, f"cat > /etc/systemd/system/{name}.service <<'END'\n{unit}\nEND\nsystemctl enable --now {name}")


class Torchrun(System):
    def start(self) -> None:
        self.hosts.run(HEAD, f"mkdir {STORAGE}; echo 0 > {STORAGE}/newest")
        store = "import signal, torch.distributed as d; store = d.TCPStore('host-1', 29400, is_master=True); signal.pause()"
        self._add_unit(HEAD, self.head_unit, f'-c "{store}"')
        rendezvous = "--rdzv-backend=c10d --rdzv-endpoint=host-1:29400 --rdzv-id=month --rdzv-conf=is_host=0"
        for host in WORKERS:
            launch = f"-m torch.distributed.run --nnodes={RANKS} --max-restarts=100000 {rendezvous}"
            self._add_unit(host, self.worker_unit, f"{launch} {SCRIPT} torchrun {FOLDER}")


class RayTrain(System):
    control_units = ("driver",)

    def start(self) -> None:
        self.hosts.run(HEAD, f"mkdir {STORAGE}; echo 0 > {STORAGE}/newest")
        start = "-m ray.scripts.scripts start --block --disable-usage-stats --object-store-memory=200000000"
        self._add_unit(HEAD, self.head_unit, f"{start} --head --num-cpus=0 --include-dashboard=false --temp-dir=/var/lib/ray")
        for host in WORKERS:
            self._add_unit(host, self.worker_unit, f"{start} --address={self.hosts.address(HEAD)}:6379 --num-cpus=1")
        connect = f"import ray, runpy; ray.init('{self.hosts.address(HEAD)}:6379'); runpy.run_path('{SCRIPT}', run_name='__main__')"
        self._add_unit(HEAD, "driver", f'-c "{connect}" ray {FOLDER}')


class KeepStep(System):
    head_unit, worker_unit = "keepstep-server", "keepstep-node"

    def start(self) -> None:
        self._server = PostgresS3Cluster(self.hosts, len(WORKERS))
        self._server.install()
        self._notifications: list[str] = []
        target = {"name": "owner", "project": "*", "url": _receive_webhooks(self._notifications)}
        self._server.post("/targets", target).raise_for_status()
        self._job = self._server.submit(
            {"train.py": SCRIPT.read_text()},
            name="month",
            command=["python", "train.py", "keepstep", FOLDER],
            env=VARIABLES,
            resources={"nodes": RANKS},
            checkpoint={},  # KeepStep's defaults, instead of those of the tests
        )

    def intervene(self) -> None:
        self._server.clear_node_conditions()
        if self._job.get()["state"] in FINAL_STATES:
            self._job = Job(self._server, self._server.post(f"/jobs/{self._job.id}/retry").raise_for_status().json()["id"])
        elif not self.progress.await_new_steps(1, 60):
            super().intervene()

    def kill_agent(self, host: int) -> None:
        self._kill_actors(host, "Agent")

    def log_xid(self, host: int) -> None:
        rank = next(rank for rank in range(RANKS) if self.progress.read(rank)[-1].host == host)
        self._server.post(f"/jobs/{self._job.id}/drills", {"fault": "gpu", "rank": rank}).raise_for_status()

    def kill_control(self) -> None:
        self.hosts.run(HEAD, f"systemctl kill --kill-who=main --signal=KILL {self.head_unit} || true")  # Ray's head stays
        self.hosts.run(HEAD, "systemctl restart postgres", 120)
        for host in HOSTS:
            self._kill_actors(host, "Coordinat")

    def _kill_actors(self, host: int, name: str) -> None:
        for process in self.hosts.processes(host, f"ray::{name}"):
            with suppress(psutil.NoSuchProcess):
                process.kill()

    def save_records(self, folder: Path) -> None:
        """Also save all that the job's owner would read."""
        super().save_records(folder)
        (folder / "notifications.jsonl").write_text("\n".join(self._notifications))
        (folder / "status.txt").write_text(self._server.run(HEAD, "keepstep status --since 30d"))
        (folder / "nodes.json").write_text(json.dumps(self._server.get("/nodes"), indent=1))
        for command in ("get", "incidents", "events"):
            (folder / f"{command}.txt").write_text(self._server.run(HEAD, f"keepstep {command} {self._job.id}"))


def _receive_webhooks(bodies: list[str]) -> str:
    """Collect what the hosts post to the returned URL."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response_only(204)
            self.end_headers()

    server = HTTPServer((f"{NETWORK}.254", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://{NETWORK}.254:{server.server_port}/"


SYSTEMS: dict[str, type[System]] = {"keepstep": KeepStep, "torchrun": Torchrun, "ray": RayTrain}
