"""Ray Train on its own Ray cluster, with the same Ray settings as KeepStep."""

import secrets
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import psutil

from orchestrator.cluster.session import ray_environment
from systems.system import SCRIPTS, START_LIMIT_S, Job, Service, environment, free_port, program, wait_for

CPUS = 8
START = ("-P", "-m", "ray.scripts.scripts", "start", "--block", "--node-ip-address=127.0.0.1")
POLL = {"RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.1"}  # the default of 2 s would be a large part of a recovery


class RayTrain:
    def __init__(self, every: int, loses_nodes: bool = False, packages: Sequence[str] = (), env: Mapping[str, str] = {}) -> None:
        """``loses_nodes``: ranks run on two nodes, a third is free, and kills hit whole nodes. Otherwise one node runs all ranks.

        ``env``: the variables of the large training, which then runs instead of the small one, and ignores ``every``."""
        self.every, self.loses_nodes, self.packages, self.env = every, loses_nodes, packages, env
        self.name = f"Ray Train, a checkpoint every {every} steps"

    @contextmanager
    def up(self, folder: Path) -> Iterator[Service]:
        port, log = free_port(), folder / "ray.log"
        env = environment() | ray_environment(secrets.token_hex(32)) | POLL | dict(self.env)
        ray = [*START, "--head", f"--port={port}", f"--num-cpus={0 if self.loses_nodes else CPUS}"]
        # Not in ``folder``: the paths of Ray's Unix sockets are limited to 107 bytes.
        with (
            tempfile.TemporaryDirectory(prefix="ray-", dir="/tmp", ignore_cleanup_errors=True) as files,
            log.open("w") as output,
            program(*ray, f"--temp-dir={files}", "--include-dashboard=false", "--disable-usage-stats", env=env, output=output),
        ):
            wait_for(lambda: "Ray runtime started" in log.read_text(), START_LIMIT_S, "the start of Ray")
            yield _Cluster(f"127.0.0.1:{port}", env, self)


class _Cluster:
    def __init__(self, address: str, env: dict[str, str], system: RayTrain) -> None:
        self._address, self._env, self._system = address, env, system

    @contextmanager
    def submit(self, folder: Path, ranks: int) -> Iterator[Job]:
        command = [str(SCRIPTS / "ray_trainer.py"), self._address, str(folder), str(ranks), str(self._system.every), *self._system.packages]
        with ExitStack() as stack:
            add_node = partial(self._add_node, stack, folder / "nodes.log", ranks // 2) if self._system.loses_nodes else None
            if add_node is not None:
                add_node()
                add_node()
            job = Job(folder, ranks, time.time(), repair=add_node)
            stack.enter_context(program(*command, env=self._env, output=stack.enter_context((folder / "output").open("w"))))
            yield job
        # Wait until Ray has ended the workers, so that the next job does not share the cores with them.
        pids = {step.pid for rank in range(ranks) for step in job.steps(rank)}
        wait_for(lambda: not any(map(psutil.pid_exists, pids)), START_LIMIT_S, "the end of Ray Train's workers")

    def _add_node(self, stack: ExitStack, log: Path, cpus: int) -> None:
        output = stack.enter_context(log.open("a"))
        started = log.read_text().count("Ray runtime started")
        stack.enter_context(program(str(SCRIPTS / "ray_node.py"), self._address, str(cpus), env=self._env, output=output))
        wait_for(lambda: log.read_text().count("Ray runtime started") > started, START_LIMIT_S, "the start of a node")
