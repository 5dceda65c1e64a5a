"""The embedded Ray cluster of ``keepstep up``. It outlives the server, which finds it again through the state folder.

- All its processes have KEEPSTEP_CLUSTER=<cluster id> in their environment. KeepStep signals no others.
- The id is on disk before the first process starts, so the remains of a crash can be found.
- Each state folder has its own cluster, with separate ports, token, temporary folder and shared memory.
- A new cluster starts only after all processes of the previous one have ended, so old and new ranks never run at the same time.
- If a lost cluster leaves snapshots, the next one takes over its id, and with it its folders.
"""

from __future__ import annotations

import json
import logging
import os
import re
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from pathlib import Path

import psutil

from keepstep.client.errors import SettingsError
from orchestrator.adapters.ray.capacity import usable_cpus, usable_memory
from orchestrator.adapters.ray.session import START_S, ray_environment
from orchestrator.busy import busy
from orchestrator.errors import Unavailable
from workers.contract.messages import SCHEMA
from workers.preparation import cache, engines
from workers.system import memory_limits, ray_tls
from workers.system.private_files import is_own_folder, make_private, private_file, remove_own
from workers.system.processes import CLUSTER_MARK, SHM_ROOT, TMP_ROOT, read_variable, remove_home, sweep
from workers.system.unix_users import of_other_users, remove_as

_log = logging.getLogger(__name__)
TRIES = 3  # on a busy machine; within START_S seconds
STARTER = "orchestrator.adapters.ray.local_nodes"
GUARD_MARK = "KEEPSTEP_PORT_GUARD"  # set on the process that holds the guards of the server's port
RECORD = "cluster.json"
LAST_CLUSTER = "last-cluster.json"  # the record of the cluster that was stopped last
CERTIFICATE = "cluster.pem"  # not in /tmp, which gets cleaned: Ray reads it for each new connection
RESTART_INTERVAL_S = 10.0  # at least, between restarts of lost nodes
KILL_INTERVAL_S = 0.1
_OBJECT_STORE_BYTES = 200 * 1024**2  # shared by all nodes
_OBJECT_STORE_MIN_BYTES = 80 * 1024**2  # per node; Ray requires 75 MiB
HEAD = {"gcs_server": "", "raylet": "/sockets/raylet"}  # process name: end of an argument that only the head's process has

Labels = Mapping[str, Mapping[str, str]]


@dataclass(frozen=True)
class Cluster:
    """An embedded cluster. ``address``: host:port. ``temp_dir``: Ray's files. ``nodes``: without the head. ``cpus_per_node``: None means
    all cores, at least 2. ``labels``: by node name. ``version``: of the KeepStep that started it; 0.1 has left that out.
    ``certificate``: the path of its PEM file; 0.2 has none."""

    id: str
    address: str
    token: str
    temp_dir: str
    nodes: int
    gpus_per_node: int = 0
    cpus_per_node: int | None = None
    labels: Labels = field(default_factory=dict)
    version: str = ""
    certificate: str = ""

    @property
    def ray_variables(self) -> dict[str, str]:
        """The environment that its processes and drivers must share."""
        tls = ray_tls.variables_for(Path(self.certificate)) if self.certificate else {ray_tls.USE_TLS: "0"}
        return ray_environment(self.token) | tls


def own_version() -> str:
    """Return what must be equal in the server and the nodes. The schema tells apart the states of development between two releases."""
    return f"{version('keepstep')} with schema {SCHEMA}"


class StartFailed(Exception):
    """Ray did not start. None of its processes are left."""


def start(
    state_dir: Path, nodes: int | None = None, gpus_per_node: int | None = None, cpus_per_node: int | None = None,
    labels: Labels | None = None,
) -> Cluster:  # fmt: skip
    """Return the cluster of this state folder, and start it if it does not run. Raises StartFailed, SettingsError.

    None means the size of the last cluster that started here, else 1 node without GPUs and all cores. Each node can offer all cores of the
    machine, but gets GPUs of its own.
    """
    running = find(state_dir)
    if running is not None:
        return running
    last = _last_size(state_dir)
    nodes = last.nodes if nodes is None else nodes
    gpus_per_node = last.gpus_per_node if gpus_per_node is None else gpus_per_node
    cpus_per_node = last.cpus_per_node if cpus_per_node is None else cpus_per_node
    labels = last.labels if labels is None else labels
    stop(state_dir, keep_snapshots=True)
    state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    deadline = time.monotonic() + START_S
    for number in range(1, TRIES + 1):
        try:
            return _start(state_dir, nodes, gpus_per_node, cpus_per_node, labels, deadline)
        except StartFailed as error:
            why = busy()
            if why is None:
                raise
            if number == TRIES or time.monotonic() > deadline:
                raise StartFailed(f"{error}; {why}: close other programs, then try again") from error
            _log.warning("%s; %s, so KeepStep tries again", error, why)
    raise AssertionError("the last try returns or raises")


def _start(state_dir: Path, nodes: int, gpus_per_node: int, cpus_per_node: int | None, labels: Labels, deadline: float) -> Cluster:
    """Try once to start a cluster, until ``deadline`` (monotonic). Cleans up on failure. Raises StartFailed."""
    # Not in the state folder: the paths of Ray's Unix sockets are limited to 107 bytes.
    temp_dir = tempfile.mkdtemp(prefix="keepstep-", dir="/tmp")
    cluster_id = lost.id if (lost := _load(state_dir)) else secrets.token_hex(8)
    cluster = Cluster(cluster_id, "", secrets.token_hex(32), temp_dir, nodes, gpus_per_node, cpus_per_node, labels, own_version())
    _save(state_dir, cluster)
    try:
        for folder in (shared_memory(cluster.id), temporary_files(cluster.id)):  # now, before other users can learn the name
            make_private(folder)
        pem = ray_tls.issue_pem(cluster.token, ray_tls.LOOPBACK_HOSTS)
        cluster = replace(cluster, certificate=str(ray_tls.write_pem(state_dir / CERTIFICATE, pem)))
        cluster = replace(cluster, address=_launch(state_dir, cluster, range(1, nodes + 1), deadline - time.monotonic()))
    except BaseException:
        stop(state_dir, keep_snapshots=True)
        raise
    _save(state_dir, cluster)
    return cluster


def find(state_dir: Path) -> Cluster | None:
    """Return the cluster of this state folder if its head's processes run, else None.

    This does not connect to it. A connection may fail because of the caller, and ``start`` kills a cluster that is not found here."""
    cluster = _load(state_dir)
    return cluster if cluster is not None and cluster.address and len(head(cluster)) == len(HEAD) else None


def head(cluster: Cluster) -> dict[str, psutil.Process]:
    """Return the running processes of the head, by name. The cluster is lost without its control service or this raylet."""
    found = {}
    for process in _own_processes(cluster):
        command = _command(process)
        for name, sign in HEAD.items():
            if command and command[0].endswith(f"/{name}") and any(word.endswith(sign) for word in command):
                found[name] = process
    return found


def _raylets(cluster: Cluster) -> dict[int, psutil.Process]:
    """Return the raylets of the nodes, without the head, by node number."""
    signs = ((process, re.search(r"/sockets/raylet-(\d+)\b", " ".join(_command(process)))) for process in _own_processes(cluster))
    return {int(sign[1]): process for process, sign in signs if sign is not None and process.name() == "raylet"}


class EmbeddedCluster:
    """Implements connection.ClusterProvider with the cluster of a state folder.

    ``port_guards``: descriptors of sockets that stay open as long as the cluster's jobs may run. For the other arguments, see ``start``."""

    def __init__(
        self,
        state_dir: Path,
        nodes: int | None = None,
        gpus_per_node: int | None = None,
        labels: Labels | None = None,
        port_guards: Sequence[int] = (),
    ) -> None:
        self._state_dir, self._nodes, self._gpus, self._labels = state_dir, nodes, gpus_per_node, labels
        self._port_guards = port_guards
        self.here: Mapping[str, str] = {}
        self._head: dict[str, psutil.Process] = {}
        self._raylets: dict[int, psutil.Process] = {}
        self._restart: subprocess.Popen[str] | None = None
        self._restarted_at = -RESTART_INTERVAL_S

    def open(self) -> tuple[str, dict[str, str]]:
        try:
            cluster = start(self._state_dir, self._nodes, self._gpus, labels=self._labels)
        except (StartFailed, OSError) as error:
            raise Unavailable(f"ray: {error}") from error
        for name, wanted, has in (("nodes", self._nodes, cluster.nodes), ("gpus-per-node", self._gpus, cluster.gpus_per_node)):
            if wanted not in (None, has):
                raise SettingsError(
                    f"{name}: the running cluster has {has}, not {wanted}; leave out `--{name}`, or first run `keepstep down`"
                )
        if self._labels not in (None, cluster.labels):
            raise SettingsError("local_labels: the running cluster has other labels; leave the setting out, or first run `keepstep down`")
        self._nodes, self._gpus, self._head, self._raylets = cluster.nodes, cluster.gpus_per_node, head(cluster), _raylets(cluster)
        self.here = _variables(cluster)
        if self._port_guards:
            _hold_guards(cluster, self._port_guards)
        return cluster.address, cluster.ray_variables

    def restart_lost_nodes(self) -> None:
        """Restart nodes whose raylet has ended. Raylets also exit after Ray has not heard from them for some seconds."""
        if self._restart is not None and self._restart.poll() is None:
            return
        if not self._lost() or time.monotonic() - self._restarted_at < RESTART_INTERVAL_S:
            return
        self._restarted_at, cluster = time.monotonic(), _load(self._state_dir)
        if cluster is None or any(STARTER in _command(process) for process in _own_processes(cluster)):
            return  # a previous server already restarts them
        self._raylets = _raylets(cluster)
        if lost := self._lost():
            _log.warning("restarting local nodes that ended: %s", lost)
            self._restart = _begin(self._state_dir, cluster, lost)

    def _lost(self) -> list[int]:
        return [number for number in range(1, (self._nodes or 0) + 1) if not (number in self._raylets and _runs(self._raylets[number]))]

    def gone(self) -> str | None:
        missing = sorted(HEAD.keys() - {name for name, process in self._head.items() if _runs(process)})
        return f"the processes of its head have ended ({', '.join(missing)})" if missing else None


def _hold_guards(cluster: Cluster, guards: Sequence[int]) -> None:
    """Keep these descriptors open in a process of the cluster, instead of the previous server's. Raises Unavailable."""
    previous = _guard_holders(cluster)
    try:
        subprocess.check_call(
            ["sh", "-c", "sleep infinity </dev/null >/dev/null 2>&1 &"],
            pass_fds=guards,
            cwd="/",
            env={"PATH": os.environ.get("PATH", os.defpath), CLUSTER_MARK: cluster.id, GUARD_MARK: "1"},
            start_new_session=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        raise Unavailable(f"port: cannot start the process that reserves it ({error})") from error
    _kill(previous)


def _guard_holders(cluster: Cluster) -> set[psutil.Process]:
    return {process for process in _own_processes(cluster) if read_variable(process.pid, GUARD_MARK)}


def _kill(processes: set[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(processes, timeout=KILL_INTERVAL_S)


def stop(state_dir: Path, keep_snapshots: bool = False) -> bool:
    """End all processes of the cluster and remove its files, except for the record of its size. Returns False if there was no cluster.

    ``keep_snapshots``: if it had jobs, their files and the cluster's record stay for the next cluster."""
    cluster = _load(state_dir)
    if cluster is None:
        return False
    keeps = keep_snapshots and _can_pass_on(cluster)
    holders = _guard_holders(cluster)
    # On SIGTERM, Ray's processes wait for each other. We need nothing from their shutdown, so we send SIGKILL.
    while living := _processes(cluster.id) - holders:  # repeat: processes may have forked meanwhile
        _kill(living)
    for record in temporary_files(cluster.id).glob("job-*"):
        if is_own_folder(temporary_files(cluster.id)) and is_own_folder(record):  # see ``record_group``
            sweep(record.name, keeps)  # its cgroup
    uids = of_other_users(temporary_files(cluster.id)).values()
    for uid, cgroup in memory_limits.warm_cgroups().items():
        if uid in uids:
            memory_limits.remove(cgroup)
    while living := _processes(cluster.id):  # the holders end last, when no job can take the port
        _kill(living)
    if keeps:
        remove_own(Path(cluster.temp_dir))
        if cluster.address:
            _save(state_dir, cluster, LAST_CLUSTER)
        return True
    for mark in (*temporary_files(cluster.id).glob("job-*"), *shared_memory(cluster.id).glob("job-*")):
        remove_home(mark.name)
    for folder in folders(cluster):
        remove_own(folder)
        for users_folder, uid in of_other_users(folder).items():
            remove_as(uid, [users_folder])
    (state_dir / CERTIFICATE).unlink(missing_ok=True)
    if cluster.address:  # it did start, so its size is worth remembering
        with suppress(FileNotFoundError):  # a server that lost the cluster may stop it too
            _file(state_dir).replace(state_dir / LAST_CLUSTER)
    _file(state_dir).unlink(missing_ok=True)
    return True


def _can_pass_on(cluster: Cluster) -> bool:
    """Return whether jobs have left shared memory, and no other user has taken the name of a folder that was cleaned."""
    shm, tmp = shared_memory(cluster.id), temporary_files(cluster.id)
    return is_own_folder(shm) and any(shm.glob("job-*")) and (is_own_folder(tmp) or not os.path.lexists(tmp))


def folders(cluster: Cluster) -> tuple[Path, ...]:
    """Return the cluster's folders outside the state folder. Their names are random, so no other user can create them first."""
    return Path(cluster.temp_dir), shared_memory(cluster.id), temporary_files(cluster.id)


def shared_memory(cluster_id: str) -> Path:
    """Return the folder of a cluster's snapshots and status pages."""
    return Path(f"/dev/shm/ks-{cluster_id}")


def temporary_files(cluster_id: str) -> Path:
    """Return the folder for temporary files of a cluster's ranks."""
    return Path(tempfile.gettempdir()) / f"ks-{cluster_id}"  # short: see workers.system.processes.temporary_folder


def _launch(state_dir: Path, cluster: Cluster, numbers: Iterable[int], limit_s: float) -> str:
    """Start the head and the nodes ``numbers``, which count from 1. Return the head's address. Raises StartFailed, SettingsError."""
    log_path = state_dir / "cluster.log"
    log_path.unlink(missing_ok=True)
    with _begin(state_dir, cluster, numbers) as starter:
        try:
            output, _ = starter.communicate(timeout=limit_s)
        except subprocess.TimeoutExpired as error:
            starter.kill()
            raise StartFailed(f"Ray did not start within {limit_s:.0f} s (see {log_path})") from error
        except BaseException:  # a signal
            starter.kill()
            raise
    if starter.returncode != 0:
        lines = log_path.read_text().strip().splitlines() or [f"exit code {starter.returncode}"]
        raise StartFailed(f"Ray did not start: {lines[-1]} (see {log_path})")
    answer = json.loads(output)
    if "refusal" in answer:
        raise SettingsError(answer["refusal"])
    return str(answer["address"])


def _begin(state_dir: Path, cluster: Cluster, numbers: Iterable[int]) -> subprocess.Popen[str]:
    wanted = {
        "temp_dir": f"{cluster.temp_dir}/ray",  # Ray makes this folder writable for all users, but they cannot enter its parent
        "address": cluster.address,
        "nodes": list(numbers),
        "cpus": cluster.cpus_per_node or max(2, usable_cpus()),
        "gpus": cluster.gpus_per_node,
        "labels": cluster.labels,
        "memory": int(usable_memory() * 0.8 / max(1, cluster.nodes)),
        "object_store": max(_OBJECT_STORE_MIN_BYTES, _OBJECT_STORE_BYTES // (cluster.nodes + 1)),
    }
    with open(state_dir / "cluster.log", "a", opener=private_file) as log:
        return subprocess.Popen(
            [sys.executable, "-P", "-m", STARTER, json.dumps(wanted)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            cwd="/",  # no worker could start in a folder that a cleaner has removed
            env=_environment(state_dir, cluster),
            start_new_session=True,  # so that Ctrl-C in the server's terminal does not reach it
        )


def _environment(state_dir: Path, cluster: Cluster) -> dict[str, str]:
    """Return this process's environment without the server's secrets and settings for other clusters."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "KEEPSTEP_"))}
    own = {
        CLUSTER_MARK: cluster.id,
        cache.ROOT: os.environ.get(cache.ROOT) or str(state_dir.absolute() / "cache"),
        **{name: os.environ.get(name, "") for name in (cache.LIMIT, engines.ENGINE, engines.OPTIONS)},
        "SPT_NOENV": "1",  # else Ray overwrites the environment, and CLUSTER_MARK in it, with process titles
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_raylet_start_wait_time_s": "5",  # limit of one check for a registered raylet; the starter repeats it
    }
    return inherited | cluster.ray_variables | _variables(cluster) | own


def _variables(cluster: Cluster) -> dict[str, str]:
    """Return the variables that tell the cluster's processes where its folders are."""
    return {SHM_ROOT: str(shared_memory(cluster.id)), TMP_ROOT: str(temporary_files(cluster.id))}


def _processes(cluster_id: str) -> set[psutil.Process]:
    """Return living processes with the cluster's mark, and their descendants, without this process and its ancestors."""
    marked: set[psutil.Process] = set()
    for process in psutil.process_iter():
        try:
            if read_variable(process.pid, CLUSTER_MARK) == cluster_id and process.status() != psutil.STATUS_ZOMBIE:
                marked |= {process, *process.children(recursive=True)}
        except (psutil.NoSuchProcess, psutil.AccessDenied):
            continue
    caller = psutil.Process()
    return marked - {caller, *caller.parents()}


def _own_processes(cluster: Cluster) -> Iterator[psutil.Process]:
    """Yield the cluster's processes of this user. Others can read its id from folder names, so they could fake Ray's processes."""
    for process in _processes(cluster.id):
        with suppress(psutil.NoSuchProcess):
            if process.uids().real == os.getuid():
                yield process


def _command(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def _runs(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _file(state_dir: Path) -> Path:
    return state_dir / RECORD


def _load(state_dir: Path) -> Cluster | None:
    try:
        return Cluster(**json.loads(_file(state_dir).read_text()))
    except FileNotFoundError:
        return None


def _last_size(state_dir: Path) -> Cluster:
    """Return the newest cluster that did start, lost or stopped. If there was none, return one of the default size."""
    lost = _load(state_dir)
    if lost is not None and lost.address:
        return lost
    with suppress(FileNotFoundError, ValueError, TypeError):
        return Cluster(**json.loads((state_dir / LAST_CLUSTER).read_text()))
    return Cluster("", "", "", "", 1)


def _save(state_dir: Path, cluster: Cluster, name: str = RECORD) -> None:
    """Replace the record atomically. Only its owner can read it, because it holds the token."""
    temporary = _file(state_dir).with_suffix(".tmp")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        json.dump(asdict(cluster), file)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(state_dir / name)
