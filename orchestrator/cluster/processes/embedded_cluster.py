"""The embedded Ray cluster of ``keepstep up``.

It outlives the server, which finds it again through the state folder.

- All its processes have KEEPSTEP_CLUSTER=<cluster id> in their environment. KeepStep signals no
  others.
- The id is on disk before the first process starts, so the remains of a crash can be found.
- Each state folder has its own cluster, with separate ports, token, temporary folder and shared
  memory.
- A new cluster starts only after all processes of the previous one have ended on this machine.
- It listens on loopback, unless it has a ``host``. Other machines then join it, and their ranks can
  outlive it.

"Guards" are sockets that keep jobs from taking the server's port while no server runs.
"""

import json
import logging
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import psutil

from keepstep.client.errors import SettingsError
from keepstep.common.untrusted_peers import TRUSTED_NETWORKS
from orchestrator.cluster.processes.capacity import describe_overload
from orchestrator.cluster.processes.cluster_record import (
    HEAD_PROCESSES,
    LAST_CLUSTER,
    LOG,
    RECORD,
    ClusterRecord,
    LabelsByNode,
    cluster_folders,
    cluster_shm_folder,
    cluster_tmp_folder,
    default_size,
    find_head,
    folder_variables,
    hold_guards,
    is_running,
    kill_all,
    list_cluster_processes,
    list_guard_holders,
    load_cluster,
    load_last_cluster,
    own_version,
    save_cluster,
)
from orchestrator.cluster.processes.ray_node import NODE_SETTINGS
from orchestrator.cluster.session import START_S
from orchestrator.errors import Unavailable
from orchestrator.saved_options import ClusterNetwork, load_network, save_network
from workers.contract.health import SITE_COMMANDS
from workers.preparation import cache, container_engines
from workers.system import ray_tls
from workers.system.inherited_variables import INHERIT_ENV
from workers.system.network import STATE_INTERFACE
from workers.system.private_files import is_own_folder, make_private, private_opener, remove_own
from workers.system.processes import CLUSTER_MARK, JOINABLE_MARK, clean_up_group, remove_home
from workers.system.unix_users import list_user_folders, remove_as_user, users_parent

_log = logging.getLogger(__name__)

# Ray's usual one first. A port that the kernel picks could go to any connection while the cluster
# is down.
PORTS = range(6379, 6479)
USE_OWN_ADDRESS = (
    "give `--host` the address at which the other machines reach this one (`hostname -I` lists "
    "them)"
)


def resolve_host(host: str) -> str:
    """Return the IP address that ``host`` means.

    Raises SettingsError unless other machines can reach this one there.
    """
    try:
        *_, socket_address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        address = str(socket_address[0])
        _listen_briefly(address, port=0)  # fails unless the address is this machine's
    except (OSError, UnicodeError) as error:
        raise SettingsError(
            f"{host} is not an address of this machine; {USE_OWN_ADDRESS}", field="host"
        ) from error
    if ip_address(address).is_loopback or ip_address(address).is_unspecified:
        raise SettingsError(
            f"{host} means {address} here, which other machines cannot reach; {USE_OWN_ADDRESS}",
            field="host",
        )
    return address


def choose_network(state_dir: Path, host: str) -> ClusterNetwork:
    """Return the token and port that joined machines know, or new ones at the first start.

    ``host``: the address or name at which they reach this machine. Raises SettingsError if it is
    not this machine's, or if the port is taken.
    """
    wildcard = "::" if ":" in resolve_host(host) else "0.0.0.0"  # Ray listens at all addresses
    saved = load_network(state_dir)
    if saved:
        if not _is_free(wildcard, saved.port):
            raise SettingsError(
                f"another program has port {saved.port}, where joined machines look for the "
                "cluster; stop it first",
                field="ray",
            )
        return replace(saved, host=host)
    for port in PORTS:
        if _is_free(wildcard, port):
            return ClusterNetwork(secrets.token_hex(32), port, host)
    raise SettingsError(
        f"other programs have all ports from {PORTS[0]} to {PORTS[-1]}; free one for the cluster",
        field="ray",
    )


def _is_free(address: str, port: int) -> bool:
    try:
        _listen_briefly(address, port)
    except OSError:
        return False
    return True


def _listen_briefly(address: str, port: int) -> None:
    socket.create_server(
        (address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET
    ).close()


HEALTH_TIMEOUT = "RAY_health_check_timeout_ms"  # how soon a silent machine counts as lost
STARTER = "orchestrator.cluster.processes.local_nodes"


class ClusterStartError(Exception):
    """Ray did not start. None of its processes are left."""


def launch_cluster(state_dir: Path, cluster: ClusterRecord, limit_s: float) -> str:
    """Start the head and the nodes of ``cluster``, whose record must be saved.

    Return the head's address. Raises ClusterStartError, SettingsError.
    """
    log_path = state_dir / LOG
    log_path.unlink(missing_ok=True)
    # The answer goes to a file, because the supervisors would keep a pipe open.
    with open(log_path, "a", opener=private_opener) as log, tempfile.TemporaryFile() as output:
        try:
            starter = subprocess.run(
                [sys.executable, "-P", "-m", STARTER, str(state_dir.absolute())],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=log,
                cwd="/",  # no worker could start in a folder that a cleaner has removed
                env=build_environment(state_dir, cluster),
                start_new_session=True,  # so that Ctrl-C in the server's terminal does not reach it
                timeout=limit_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise ClusterStartError(
                f"Ray did not start within {limit_s:.0f} s (see {log_path})"
            ) from None
        output.seek(0)
        answer = json.loads(output.read() or "{}")
    if "refusal" in answer:
        raise SettingsError(answer["refusal"])
    if "address" not in answer:
        problem = answer.get("error", f"exit code {starter.returncode}")
        raise ClusterStartError(f"Ray did not start: {problem} (see {log_path})")
    return str(answer["address"])


def build_environment(state_dir: Path, cluster: ClusterRecord) -> dict[str, str]:
    """Return the environment of the cluster's processes.

    It is ours, without the server's secrets and the settings for other clusters.
    """
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAY_", "KEEPSTEP_"))
    }
    added = {
        # By this mark, we later find all processes of the cluster and end them.
        CLUSTER_MARK: cluster.id,
        cache.ROOT: os.environ.get(cache.ROOT) or str(state_dir.absolute() / "cache"),
        # Else Ray overwrites the environment, and CLUSTER_MARK in it, with process titles.
        "SPT_NOENV": "1",
        **NODE_SETTINGS,
    }
    # ``inherited`` has no KEEPSTEP_ and RAY_ variables. Put back those that the nodes need.
    for name in (
        cache.LIMIT,
        container_engines.ENGINE,
        container_engines.OPTIONS,
        TRUSTED_NETWORKS,
        INHERIT_ENV,
        STATE_INTERFACE,
    ):
        added[name] = os.environ.get(name, "")
    # Other machines can join a cluster that has a host.
    if cluster.host:
        added[JOINABLE_MARK] = "1"
    timeout = os.environ.get(HEALTH_TIMEOUT)
    if timeout:
        added[HEALTH_TIMEOUT] = timeout
    added |= cluster.commands
    return inherited | cluster.ray_variables | folder_variables(cluster) | added


TRIES = 3  # on a busy machine; within START_S seconds
CERTIFICATE = "cluster.pem"  # not in /tmp, which gets cleaned: Ray reads it for each new connection


def start_cluster(
    state_dir: Path,
    nodes: int | None = None,
    gpus_per_node: int | None = None,
    cpus_per_node: int | None = None,
    labels: LabelsByNode | None = None,
    host: str | None = None,
) -> ClusterRecord:
    """Return the cluster of this state folder, and start it if it does not run.

    Raises ClusterStartError, SettingsError. Sizes that are None normally stay as in the previous
    cluster (``default_size``). Each node can offer all cores of the machine, but gets GPUs of its
    own. ``host``: the address or name at which other machines join.
    """
    running = find_cluster(state_dir)
    if running is not None:
        return running
    given: dict[str, Any] = {
        "nodes": nodes,
        "gpus_per_node": gpus_per_node,
        "cpus_per_node": cpus_per_node,
        "labels": labels,
    }
    wanted = default_size(load_last_cluster(state_dir), is_joinable=host is not None)
    wanted = replace(wanted, **{name: value for name, value in given.items() if value is not None})
    stop_cluster(state_dir)  # end what a lost cluster has left
    state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    if host is not None:
        # Joined machines have stored the token and the port, so reuse those of earlier starts.
        network = choose_network(state_dir, host)
        save_network(state_dir, network)
        wanted = replace(wanted, token=network.token, host=resolve_host(host), port=network.port)
    deadline = time.monotonic() + START_S
    for try_number in range(1, TRIES + 1):
        try:
            return _try_start(state_dir, wanted, deadline)
        except ClusterStartError as error:
            overload = describe_overload()
            # Another try can only help if the machine was too busy.
            if overload is None:
                raise
            if try_number == TRIES or time.monotonic() > deadline:
                raise ClusterStartError(
                    f"{error}; {overload}: close other programs, then try again"
                ) from error
            _log.warning("%s; %s, so KeepStep tries again", error, overload)
    raise AssertionError("the last try returns or raises")


def _try_start(state_dir: Path, wanted: ClusterRecord, deadline: float) -> ClusterRecord:
    """Try once to start a cluster, until ``deadline`` (monotonic).

    Cleans up on failure. Raises ClusterStartError.
    """
    # Not in the state folder: the paths of Ray's Unix sockets are limited to 107 bytes.
    temp_dir = tempfile.mkdtemp(prefix="keepstep-", dir="/tmp")
    cluster = replace(
        wanted,
        id=secrets.token_hex(8),
        token=wanted.token or secrets.token_hex(32),
        temp_dir=temp_dir,
        version=own_version(),
        commands=_read_commands(),
    )
    # Save the id before the first process starts, so that the remains of a crash can be found.
    save_cluster(state_dir, cluster)
    try:
        # Create the folders now, before other users can learn their names.
        for folder in (cluster_shm_folder(cluster.id), cluster_tmp_folder(cluster.id)):
            make_private(folder)
        # Ray's TLS certificate derives from the token, and names the addresses that Ray uses.
        pem = ray_tls.issue_pem(
            cluster.token,
            {*ray_tls.list_local_hosts(), cluster.host} if cluster.host else ray_tls.LOOPBACK_HOSTS,
        )
        cluster = replace(cluster, certificate=str(ray_tls.write_pem(state_dir / CERTIFICATE, pem)))
        address = launch_cluster(state_dir, cluster, deadline - time.monotonic())
        cluster = replace(cluster, address=address)
    except BaseException:
        stop_cluster(state_dir)
        raise
    save_cluster(state_dir, cluster)  # the address marks it as started
    return cluster


def _read_commands() -> dict[str, str]:
    return {name: os.environ[name] for name in SITE_COMMANDS if name in os.environ}


def find_cluster(state_dir: Path) -> ClusterRecord | None:
    """Return the cluster of this state folder if its head's processes run, else None.

    This does not connect to it. A connection may fail because of the caller, and ``start_cluster``
    kills a cluster that is not found here.
    """
    cluster = load_cluster(state_dir)
    if cluster is None or not cluster.address:
        return None
    is_head_complete = len(find_head(cluster)) == len(HEAD_PROCESSES)
    return cluster if is_head_complete else None


def find_other_version(state_dir: Path) -> str | None:
    """Return the version of KeepStep that started the running cluster, unless it is ours."""
    cluster = load_cluster(state_dir)
    if cluster is None or cluster.version == own_version() or find_cluster(state_dir) is None:
        return None
    return cluster.version


class EmbeddedCluster:
    """Implements connection.ClusterProvider with the cluster of a state folder.

    ``port_guards``: descriptors of sockets that stay open as long as the cluster's jobs may run.
    For the other arguments, see ``start_cluster``.
    """

    def __init__(
        self,
        state_dir: Path,
        nodes: int | None = None,
        gpus_per_node: int | None = None,
        labels: LabelsByNode | None = None,
        port_guards: Sequence[int] = (),
        host: str | None = None,
    ) -> None:
        self._state_dir = state_dir
        self._nodes = nodes
        self._gpus_per_node = gpus_per_node
        self._labels = labels
        self._port_guards = port_guards
        self._host = host
        # The environment variables that name the cluster's folders, if all its nodes are on this
        # machine. ``open`` fills in this and the processes to watch.
        self.here: Mapping[str, str] = {}
        self._head: dict[str, psutil.Process] = {}

    def open(self) -> tuple[str, dict[str, str]]:
        """Find or start the cluster, and return its address and the variables for a driver.

        Raises Unavailable, or SettingsError if a running cluster differs from the wanted one.
        """
        try:
            cluster = start_cluster(
                self._state_dir,
                self._nodes,
                self._gpus_per_node,
                labels=self._labels,
                host=self._host,
            )
        except (ClusterStartError, OSError) as error:
            raise Unavailable(f"ray: {error}") from error
        self._require_wanted_settings(cluster)
        # Sizes that the user left open are known now. Keep them, and the processes to watch.
        self._nodes = cluster.nodes
        self._gpus_per_node = cluster.gpus_per_node
        self._head = find_head(cluster)
        # ``here`` has the environment variables that name the cluster's folders. It is only for a
        # cluster that runs entirely on this machine, and other machines can join one with a host.
        self.here = {} if cluster.host else folder_variables(cluster)
        if self._port_guards:
            hold_guards(cluster, self._port_guards)
        return cluster.address, cluster.ray_variables

    def _require_wanted_settings(self, cluster: ClusterRecord) -> None:
        """Raise SettingsError if the cluster differs from what the user has asked for."""
        for option, wanted, actual in (
            ("nodes", self._nodes, cluster.nodes),
            ("gpus-per-node", self._gpus_per_node, cluster.gpus_per_node),
        ):
            if wanted not in (None, actual):
                shown = "all" if actual is None else actual
                raise SettingsError(
                    f"the running cluster has {shown}, not {wanted}; "
                    f"leave out `--{option}`, or first run `keepstep down`",
                    field=option,
                )
        for name, command in _read_commands().items():
            if command != cluster.commands.get(name, ""):
                raise SettingsError(
                    "the running cluster has another command, or none; "
                    "to change it, first run `keepstep down`",
                    field=name,
                )
        if self._labels not in (None, cluster.labels):
            raise SettingsError(
                "the running cluster has other labels; "
                "leave the setting out, or first run `keepstep down`",
                field="local_labels",
            )

    def gone(self) -> str | None:
        """Return a sentence if a process of the cluster's head has ended, else None."""
        missing = sorted(
            HEAD_PROCESSES - {name for name, process in self._head.items() if is_running(process)}
        )
        return f"the processes of its head have ended ({', '.join(missing)})" if missing else None


def stop_cluster(state_dir: Path) -> bool:
    """End all processes of the cluster and remove its files, except for the record of its size.

    Returns False if there was no cluster.
    """
    cluster = load_cluster(state_dir)
    if cluster is None:
        return False
    _end_processes(cluster)
    _remove_folders(cluster)
    (state_dir / CERTIFICATE).unlink(missing_ok=True)
    if cluster.address:  # it did start, so its size is worth remembering
        with suppress(FileNotFoundError):  # a server that lost the cluster may stop it too
            (state_dir / RECORD).replace(state_dir / LAST_CLUSTER)
    (state_dir / RECORD).unlink(missing_ok=True)
    return True


def _end_processes(cluster: ClusterRecord) -> None:
    """Kill all processes of a cluster and its jobs, and remove their cgroups."""
    guard_holders = list_guard_holders(cluster)
    # On SIGTERM, Ray's processes wait for each other. We need nothing from their shutdown, so we
    # send SIGKILL. We repeat that, because processes may have forked meanwhile.
    while living := list_cluster_processes(cluster.id) - guard_holders:
        kill_all(living)
    tmp_folder = cluster_tmp_folder(cluster.id)
    # The folders here name the groups (attempts of jobs) to clean up, including those that run
    # under other Unix users. Trust only folders that no other user can have planted.
    for group_folder in tmp_folder.glob("job-*"):
        if is_own_folder(tmp_folder) and is_own_folder(group_folder):
            clean_up_group(group_folder.name)  # also its cgroup
    # The holders of the guards end last, when no job can take the server's port.
    while living := list_cluster_processes(cluster.id):
        kill_all(living)


def _remove_folders(cluster: ClusterRecord) -> None:
    """Remove a cluster's folders outside the state folder, and the homes of its jobs.

    A home is the local working directory of a job whose storage is an object store.
    """
    for group_folder in (
        *cluster_tmp_folder(cluster.id).glob("job-*"),
        *cluster_shm_folder(cluster.id).glob("job-*"),
    ):
        remove_home(group_folder.name)
    for folder in cluster_folders(cluster):
        remove_own(folder)
        for users_folder, uid in list_user_folders(folder).items():
            remove_as_user(uid, [users_folder])
        remove_own(users_parent(folder))
