"""`keepstep doctor`: checks a server and its nodes, and suggests a remedy for each problem.

A machine that has joined checks only itself. Each ``_check_`` function returns what it found, or
raises ``AdmissionError(problem, remedy)``.

Invariants: every check runs, whatever the others find; a check that fails to run counts as a
problem; the only thing written is a probe file in the storage, which is removed again.
"""

import os
import resource
import shutil
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from urllib.parse import urlsplit

import httpx

from api.cli import systemd, unit_files
from api.joining import join_client
from api.joining.join_client import check_mount
from api.server.port_security import bind_beside_guards
from keepstep.client.client import Client
from keepstep.client.discovery import MEMBERSHIP_FILE, read_server_record
from keepstep.client.errors import ClientError, SettingsError
from keepstep.client.transport import build_ssl_context
from keepstep.common.formatting import format_names
from keepstep.frameworks.registry import BASES, format_choices
from keepstep.schemas import Node
from orchestrator import maintenance, state_folder
from orchestrator.accounts.rules import forbids_root, isolation_gaps
from orchestrator.cluster import tls
from orchestrator.cluster.existing_cluster import check_reachable
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from orchestrator.cluster.processes.embedded_cluster import resolve_host
from orchestrator.errors import Locked, Unavailable
from orchestrator.settings import ServerSettings, access_token, secrets_keys
from orchestrator.state_folder import KEY_FILE
from orchestrator.storage import access
from orchestrator.storage.access import inspect_isolation
from workers.health.admission import (
    GIB,
    AdmissionError,
    Finding,
    check_shared_memory,
    examine_machine,
    run_check,
)
from workers.health.storage_proof import StorageUnusable, require_writable
from workers.storage.folders import local_path
from workers.system import job_limits
from workers.system.private_files import OTHERS, find_unsafe_parent, is_accessible
from workers.system.ray_tls import list_local_hosts
from workers.system.unix_users import TURN_ON_TLS


@dataclass(frozen=True)
class NodesFinding(Finding):
    """The status that all of ``nodes`` have."""

    nodes: tuple[str, ...] = ()


def examine_nodes(settings: ServerSettings) -> list[Finding]:
    """Report what the server knows about its nodes, and check this machine if it is one of them.

    Returns nothing if no server runs on the state folder.
    """
    record = read_server_record(settings.state_dir)
    if record is None or not record.is_running:
        return []
    try:
        token = record.token or access_token(settings)
        with Client(record.address, token, state_dir=settings.state_dir) as client:
            nodes = client.nodes()
            alarms = client.cluster()["alarms"]
    except ClientError as error:
        return [Finding("nodes", False, f"not checked: {error}", "see server.log")]
    if any(node["stale"] for node in nodes):
        return [Finding("nodes", False, "the server cannot reach its cluster", "see server.log")]
    local_hosts = list_local_hosts()
    local_gpus = [node["gpus"] for node in nodes if node["address"] in local_hosts]
    return [
        *(examine_machine(sum(local_gpus)) if local_gpus else ()),
        *summarize_nodes(nodes),
        *(Finding("alarm", False, alarm["message"]) for alarm in alarms),
    ]


def summarize_nodes(nodes: Sequence[Node]) -> list[NodesFinding]:
    """Return a finding for each status of nodes, which explains the first node that has it."""
    groups: dict[tuple[bool, str], list[Node]] = {}
    for node in nodes:
        groups.setdefault((_is_well(node), node["status"]), []).append(node)
    findings = []
    for (is_well, status), group in sorted(groups.items()):
        names = tuple(dict.fromkeys(node["name"] for node in group))
        example = next((node for node in group if node["why"]), None)
        detail = format_names(names)
        if example:
            where = f". On {example['name']}" if len(names) > 1 else ""
            detail += f"{where}: {example['why']}"
        remedy = None if is_well else "`keepstep node list` says what to do"
        findings.append(NodesFinding(f"{status} nodes", is_well, detail, remedy, names))
    return findings


def _is_well(node: Node) -> bool:
    """Return whether the node is healthy, or out of service on purpose."""
    was_shut_down = node["state"] == "UNREACHABLE" and node["status"] == "drained"
    return was_shut_down or not (node["needs_action"] or node["status"] == "warning")


def has_joined(settings: ServerSettings) -> bool:
    return (settings.state_dir / MEMBERSHIP_FILE).exists()


def examine_member(settings: ServerSettings) -> list[Finding]:
    """Check a machine that has joined a cluster.

    Such a machine has no login for the server, so no check asks the server. Raises SettingsError.
    """
    member = join_client.load_membership(settings.state_dir)
    systemd.adopt_environment(
        unit_files.NODE, settings.state_dir
    )  # such as the credentials of a bucket
    return [
        run_check("node", _check_running, settings),
        run_check("cluster", _check_head, member.head),
        run_check("storage", check_mount, member.storage),
        run_check("shared memory", check_shared_memory),
        *examine_machine(member.machine.gpus),
    ]


def _check_running(settings: ServerSettings) -> str:
    """Check that this machine's node runs, which is the case if ``require_no_node`` refuses."""
    try:
        join_client.require_no_node(settings.state_dir)
    except SettingsError:
        return "`keepstep join` runs. To see its health, run `keepstep doctor` on the server"
    raise AdmissionError(
        "this machine has joined a cluster, but its node does not run",
        "run `keepstep join`, or start keepstep-node.service",
    )


def _check_head(address: str) -> str:
    try:
        check_reachable(address)
    except Unavailable as error:
        raise AdmissionError(
            str(error), "start `keepstep up` on the first machine, and check the firewall"
        ) from error
    return f"the head at {address} accepts connections"


MIN_FREE_DISK_BYTES = 5 * GIB
MIN_OPEN_FILES = 4096
CONNECT_S = 3.0
FRAMEWORK_PACKAGES = [row.extra for row in BASES.values() if row.extra]


def examine_all(settings: ServerSettings) -> list[Finding]:
    """Check the server and its nodes, or a machine that has joined a cluster."""
    # A machine that has joined a cluster, and runs no server, can check only itself.
    if has_joined(settings) and read_server_record(settings.state_dir) is None:
        return [
            *examine_member(settings),
            run_check("open files", _check_open_files, settings),
        ]
    return examine_server(settings) + examine_nodes(settings)


def examine_server(settings: ServerSettings) -> list[Finding]:
    """Run the server's checks, in the order of ``CHECKS``."""
    return [run_check(name, check, settings) for name, check in CHECKS.items()]


def _check_versions(_: ServerSettings) -> str:
    """List the installed versions, and check that a training framework is among them."""
    installed = []
    has_framework = False
    for name in ("keepstep", "ray", *FRAMEWORK_PACKAGES):
        try:
            installed.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            continue
        if name in FRAMEWORK_PACKAGES:
            has_framework = True
    text = f"Python {sys.version.split()[0]}, {', '.join(installed)}"
    if not has_framework:
        # ``BASES`` has a row for each framework. Suggest those whose state KeepStep can save.
        extras = format_choices(
            [
                f"keepstep[{framework_spec.extra}]"
                for framework_spec in BASES.values()
                if framework_spec.extra
            ]
        )
        raise AdmissionError(f"{text}: no framework", f"install {extras} on every node that trains")
    return text


def _check_state_folder(settings: ServerSettings) -> str:
    """Check that we can write in the state folder, and that others cannot read or replace it."""
    folder = settings.state_dir
    if not folder.exists():
        return f"{folder} does not exist yet; `keepstep up` creates it"
    problem = state_folder.access_problem(folder)
    if problem is not None:
        raise AdmissionError(*problem)
    _check_not_replaceable(folder)
    if not os.access(folder, os.W_OK | os.X_OK):
        raise AdmissionError(
            f"you cannot write to {folder}",
            "change its permissions, or choose another folder with --state-dir",
        )
    exposed_files = sorted(
        str(file) for file in folder.iterdir() if file.is_file() and file.stat().st_mode & OTHERS
    )
    if exposed_files:
        raise AdmissionError(
            f"other users can read {', '.join(exposed_files)}",
            f"run `chmod 600 {' '.join(exposed_files)}`. If someone has read a token or a key, "
            "replace it, and the secrets that it protects",
        )
    return str(folder)


def _check_not_replaceable(folder: Path) -> None:
    unsafe_parent = find_unsafe_parent(folder)
    if unsafe_parent is not None:
        raise AdmissionError(
            f"every user of this machine can replace {folder}", f"run `chmod +t {unsafe_parent}`"
        )


def _check_secrets(settings: ServerSettings) -> str:
    """Check that the secrets in the database can be decrypted."""
    file = settings.state_dir / KEY_FILE
    try:
        keys = secrets_keys(settings, make=False)
    except SettingsError as error:
        raise AdmissionError(str(error), f"restore {file} from a backup") from error
    try:
        jobs = maintenance.try_secrets(settings, keys)
    except Locked as error:
        remedy = (
            f"restore {file} from a backup, or set KEEPSTEP_SECRETS_KEY to the original key and "
            "restart the server"
        )
        raise AdmissionError(str(error), remedy) from error
    return f"the secrets of {jobs} jobs can be decrypted" if jobs else "no job has secrets"


def _check_database(settings: ServerSettings) -> str:
    """Check that the database answers, and that its schema has all migrations of this version."""
    redacted_url = maintenance.redact_database_url(settings)
    if not maintenance.database_exists(settings):
        return f"{redacted_url} does not exist yet; `keepstep up` creates it"
    try:
        is_current = maintenance.is_database_current(settings)
    except Unavailable as error:
        raise AdmissionError(
            f"{redacted_url}: {error}", "start the database, or correct KEEPSTEP_DATABASE_URL"
        ) from error
    if not is_current:
        raise AdmissionError(
            f"{redacted_url} lacks the tables of this version", "run `keepstep db upgrade`"
        )
    return f"{redacted_url} answers, and its schema is up to date"


def _check_cluster(settings: ServerSettings) -> str:
    """Check that the embedded Ray cluster is private, or that an existing one is usable."""
    address = settings.ray_address
    if address is None:
        cluster = embedded_cluster.find_cluster(settings.state_dir)
        if cluster is None:
            return "no embedded cluster is running; `keepstep up` starts one"
        exposed_folders = [
            str(folder)
            for folder in cluster_record.cluster_folders(cluster)
            if folder.exists() and is_accessible(folder)
        ]
        if exposed_folders:
            raise AdmissionError(
                f"other users can open {', '.join(exposed_folders)}",
                f"run `chmod 700 {' '.join(exposed_folders)}`",
            )
        # Without a ``host``, the cluster listens only on loopback.
        if cluster.host:
            return f"embedded, open to other machines at {cluster.address}"
        return f"embedded, {cluster.nodes} nodes at {cluster.address}"
    try:
        check_reachable(address)
    except Unavailable as error:
        raise AdmissionError(
            str(error),
            "start Ray there, or set KEEPSTEP_RAY_ADDRESS to host:port of the Ray head, "
            "without ray://",
        ) from error
    # Or Ray's memory monitor would kill our agents at 95 % memory use.
    return (
        f"{address} accepts connections. "
        "Nodes from `ray start` need RAY_memory_monitor_refresh_ms=0"
    )


def _check_storage(settings: ServerSettings) -> str:
    """Check the storage's permissions and free space, and write a probe file."""
    if "://" not in settings.storage and not Path(settings.storage).exists():
        return f"{settings.storage} does not exist yet; `keepstep up` creates it"
    problem = access.find_access_problem(settings.storage)
    if problem is not None:
        raise AdmissionError(*problem)
    local_folder = local_path(settings.storage)
    if local_folder is not None:
        _check_not_replaceable(local_folder)
    try:
        require_writable(settings.storage)
    except StorageUnusable as error:
        raise AdmissionError(
            f"{settings.storage}: {error}",
            "make it writable for this user, or choose another with KEEPSTEP_STORAGE",
        ) from error
    if local_folder is None:
        return f"{settings.storage} is writable"
    free_bytes = shutil.disk_usage(local_folder).free
    if free_bytes < MIN_FREE_DISK_BYTES:
        raise AdmissionError(
            f"{settings.storage} has {free_bytes / GIB:.1f} GiB free",
            f"free {MIN_FREE_DISK_BYTES // GIB} GiB plus room for several checkpoints",
        )
    return f"{settings.storage} is writable, and has {free_bytes / GIB:.0f} GiB free"


def _check_isolation(settings: ServerSettings) -> str:
    """Check that projects have the Unix users they need, and that the cluster can use them."""
    if not maintenance.database_exists(settings):
        return "unknown: this state folder has no server's database. Run this on the server"
    try:
        projects, users = maintenance.read_accounts(settings)
    except Unavailable:
        return "unknown until the database answers"
    # Each gap is a sentence that describes a flaw in the isolation of ordinary users' jobs.
    support = inspect_isolation(
        settings.storage, settings.isolate_admins, settings.trust_submitters
    )
    gaps = isolation_gaps(projects, users, support)
    if gaps:
        raise AdmissionError(
            ". ".join(gaps), "see “Keep jobs apart” in the guide “Share a cluster”"
        )
    needs_users = settings.isolate_admins or forbids_root(users)
    isolated = [project.name for project in projects if project.unix_user or needs_users]
    if not isolated:
        return "only admins can run jobs"
    # The built-in cluster runs jobs on this machine, so we can check for root and cgroups. An
    # existing cluster runs jobs elsewhere, so we check only its TLS. There, the jobs themselves
    # report any other problem.
    if settings.ray_address is None:
        if os.geteuid() != 0:
            raise AdmissionError(
                "the built-in cluster cannot switch to the Unix users of projects",
                "run `keepstep up` as root",
            )
        problem = job_limits.find_cgroup_problem()
        if problem is not None:
            raise AdmissionError(
                f"memory_gb is not enforced: {problem}", "let this process create cgroups"
            )
    elif tls.lacks_tls(settings.ray_address):
        raise AdmissionError(
            f"Ray does not use TLS, so jobs of these projects cannot start: {', '.join(isolated)}",
            TURN_ON_TLS,
        )
    return f"these projects have their own Unix users: {', '.join(isolated)}"


def _check_server(settings: ServerSettings) -> str:
    """Check that the server of this state folder answers and is ready, if there is one."""
    record = read_server_record(settings.state_dir)
    if record is None:
        return "no server is running on this state folder; `keepstep up` starts one"
    try:
        answer = httpx.get(
            f"{record.address}/readyz",
            timeout=CONNECT_S,
            trust_env=False,
            verify=build_ssl_context(record.address, record.certificate),
        )
        detail = str(answer.json()["detail"])
    except (httpx.HTTPError, ValueError, KeyError) as error:
        raise AdmissionError(
            f"{record.address} does not answer: {error}",
            "see server.log; if the server is gone, run `keepstep up`",
        ) from error
    if answer.status_code != httpx.codes.OK:
        raise AdmissionError(f"{record.address} is not ready: {detail}", "see server.log")
    return f"{record.address} is ready: {detail}"


def _check_port(settings: ServerSettings) -> str:
    """Check that the server could listen at its port, or already does."""
    if settings.cluster_host:
        # This raises unless other machines can reach this one at that address.
        resolve_host(settings.cluster_host)
    with socket.socket(socket.AF_INET6 if ":" in settings.host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            # Bind as the server does. Sockets that only reserve the port for it, its guards, are no
            # obstacle.
            bind_beside_guards(probe, (settings.host, settings.port))
        except OSError as error:
            record = read_server_record(settings.state_dir)
            if record is not None and urlsplit(record.address).port == settings.port:
                return f"the server of this state folder listens on {settings.host}:{settings.port}"
            raise AdmissionError(
                f"{settings.host}:{settings.port}: {error.strerror}",
                "choose another with --port; 0 picks a free one",
            ) from error
    return f"{settings.host}:{settings.port} is free"


def _check_open_files(_: ServerSettings) -> str:
    limit, _hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit < MIN_OPEN_FILES:
        raise AdmissionError(
            f"a process may open {limit} files",
            f"raise the limit to at least {MIN_OPEN_FILES}: `ulimit -n 65536`",
        )
    return f"a process may open {limit} files"


CHECKS: dict[str, Callable[[ServerSettings], str]] = {
    "versions": _check_versions,
    "state folder": _check_state_folder,
    "database": _check_database,
    "secrets": _check_secrets,
    "cluster": _check_cluster,
    "storage": _check_storage,
    "shared memory": lambda _: check_shared_memory(),
    "isolation": _check_isolation,
    "server": _check_server,
    "port": _check_port,
    "open files": _check_open_files,
}
