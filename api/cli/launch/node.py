"""This machine's node of Ray, in a process that cleans up after the launch, however that ends.

The process reads lines of JSON: first its options, then the seconds for a drain. It answers with a
``RunningNode``, and with a text when Ray has ended. It also keeps the run's heartbeat, because it
lives exactly as long as ranks can. Its files are in a private folder in /tmp, which it has locked.
"""

import fcntl
import json
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from api.cli.launch.runs import HEARTBEAT_S, has_lost_run
from keepstep.client.run_folders import HEARTBEAT
from orchestrator.cluster.processes import capacity
from orchestrator.cluster.processes.cluster_record import (
    LOG,
    ClusterRecord,
    cluster_folders,
    folder_variables,
    save_cluster,
)
from orchestrator.cluster.processes.embedded_cluster import (
    CERTIFICATE,
    build_environment,
    stop_cluster,
)
from orchestrator.errors import Unavailable
from workers.contract.names import LOOPBACK
from workers.system import ray_tls
from workers.system.background import start_thread
from workers.system.caller import CALLER_SOCKET, INTERRUPTED, Caller, serve_caller
from workers.system.private_files import is_own_folder, lock_file, make_private

PREFIX = "keepstep-launch-"
LOCK = "lock"
PROGRAM = "api.cli.launch.node"
# Ray starts a worker for each in advance: for the coordinator, the agent and the monitor. Ranks
# may use all the caller's cores.
RAY_CPUS = 3


class LaunchNode:
    """Starts the node, without waiting for it. Implements connection.ClusterProvider.

    ``host``: its address for other nodes; empty if there are none. ``head``: the cluster to join.
    ``state_dir``: that of the server, if this node has it. ``problem``: why Ray has ended.
    """

    def __init__(
        self, caller: Caller, token: str, host: str, head: str | None, state_dir: Path | None
    ) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir="/tmp"))
        cluster = ClusterRecord(secrets.token_hex(8), "", token, str(self._folder), 1, host=host)
        pem = ray_tls.issue_pem(token, {*ray_tls.list_local_hosts(), host or LOOPBACK})
        certificate = ray_tls.write_pem(self._folder / CERTIFICATE, pem)
        self._cluster = cluster = replace(cluster, certificate=str(certificate))
        # If this is the only node, the server's driver cleans up its folders without a task of Ray.
        self.here: Mapping[str, str] = {} if host else folder_variables(cluster)
        self.running: dict[str, Any] = {}  # the fields of ``RunningNode``
        self.problem: str | None = None
        self._has_answered = threading.Event()
        log_path = (state_dir or self._folder) / LOG
        self._link, theirs = socket.socketpair()
        with theirs, open(self._folder / LOCK, "w") as lock, open(log_path, "a") as log:
            fcntl.flock(lock, fcntl.LOCK_EX)
            save_cluster(self._folder, cluster)
            for folder in cluster_folders(cluster):
                make_private(folder)
            if state_dir and not host:  # with this node, all ranks have ended
                (self._folder / HEARTBEAT).symlink_to(state_dir / HEARTBEAT)
            serve_caller(self._folder / "caller", caller)
            env = build_environment(self._folder, cluster)
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", PROGRAM, str(self._folder)],
                stdin=theirs.fileno(),
                stdout=log,
                stderr=log,
                pass_fds=[lock.fileno()],
                cwd="/",
                env=env | {CALLER_SOCKET: str(self._folder / "caller")},
                start_new_session=True,
            )
        self._send({"host": host, "head": head, "state_dir": state_dir and str(state_dir)})
        start_thread(self._receive)

    def _send(self, message: object) -> None:
        with suppress(OSError):  # ``_receive`` reports the end
            self._link.sendall(f"{json.dumps(message)}\n".encode())

    def _receive(self) -> None:
        with suppress(OSError), self._link.makefile() as lines:
            for message in map(json.loads, lines):
                if isinstance(message, str):
                    self.problem = message
                else:
                    self.running = message
                self._has_answered.set()
        self.problem = self.problem or "KeepStep's process on this node has ended"
        self._has_answered.set()

    def open(self) -> tuple[str, dict[str, str]]:
        self._has_answered.wait()
        if self.problem:
            raise Unavailable(self.problem)
        return self.running["cluster"], self._cluster.ray_variables

    def gone(self) -> str | None:
        return self.problem

    def pass_on_ctrl_c(self) -> None:
        """Make the next drain stop the script with SIGINT instead of SIGTERM."""
        (self._folder / INTERRUPTED).touch()

    def drain(self, seconds: float | None) -> None:
        """Make the job save or leave, and then end Ray. None: it may take as long as it needs."""
        self._send(seconds)

    def close(self) -> None:
        """End all processes of this node, and remove its files."""
        self._process.kill()
        self._process.wait()
        _remove_node(self._folder)


def remove_dead_nodes() -> None:
    """Clean up after this user's launches that were killed here together with their nodes."""
    for folder in filter(is_own_folder, Path("/tmp").glob(f"{PREFIX}*")):
        with suppress(FileNotFoundError):  # its launch is starting, or another one cleans up
            if (folder / "caller").exists():
                with lock_file(folder / LOCK) as is_dead:
                    if is_dead:
                        _remove_node(folder)


def _remove_node(folder: Path) -> None:
    heartbeat = (folder / HEARTBEAT).resolve()
    stop_cluster(folder)
    end_heartbeat(heartbeat)


def end_heartbeat(heartbeat: Path) -> None:
    """Let the next launch start at once. The folder stays full, so none can take its number."""
    with suppress(OSError):
        heartbeat.rename(heartbeat.with_name("ended"))


# The node's own process


def main() -> None:
    folder = Path(sys.argv[1])
    link = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    messages = map(json.loads, link.makefile())
    options = next(messages)
    stop = threading.Event()

    def send(message: object) -> None:
        link.sendall(f"{json.dumps(message)}\n".encode())

    def end() -> None:
        _remove_node(folder)
        os._exit(0)

    def follow_launch() -> None:
        with suppress(OSError):
            for seconds in messages:
                # ``run_ray_node`` reads its deadline there, when the drain begins.
                os.environ["KEEPSTEP_DRAIN_SECONDS"] = "" if seconds is None else str(seconds)
                stop.set()
        end()

    def beat(state_dir: Path) -> None:
        while not has_lost_run(state_dir):
            with suppress(OSError):  # the storage may come back
                os.utime(state_dir / HEARTBEAT)
            time.sleep(HEARTBEAT_S)
        send("another launch has taken over the run, or it was deleted")
        end()

    following = start_thread(follow_launch)
    if options["state_dir"]:
        start_thread(beat, Path(options["state_dir"]))
    from orchestrator.cluster.processes.local_nodes import detect_gpus
    from orchestrator.cluster.processes.ray_node import MachineOptions, NodeOptions, run_ray_node

    try:
        gpus = len(detect_gpus()[1] or ())
        address = None if options["head"] else options["host"] or LOOPBACK
        name = os.environ.get("SLURMD_NODENAME") or capacity.machine_name()
        machine = MachineOptions(address, RAY_CPUS, gpus, name=name)
        node = NodeOptions(machine, options["head"], ray_folder=folder / "ray")
        run_ray_node(node, stop, lambda running: send(asdict(running)), print)
        send("the node has stopped")
    except Exception as error:
        send(str(error))
    following.result()


if __name__ == "__main__":
    main()
