"""Hands a server or a node over to systemd, for `keepstep up --service` and `join --service`."""

import os
import shlex
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import platformdirs
from sqlalchemy import make_url

from api import server_record
from api.cli import systemd, unit_files
from api.joining import join_client, protocol
from api.joining.gate import make_invitation, read_pin
from api.joining.join_client import PinnedServer
from api.joining.protocol import LIFETIME_S, JoinToken
from keepstep.client.discovery import ServerRecord, read_server_record, state_folder
from keepstep.client.errors import SettingsError
from keepstep.schemas import Invitation
from orchestrator import maintenance
from orchestrator.cluster.processes import embedded_cluster, node_drain
from orchestrator.cluster.processes.embedded_cluster import resolve_host
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.database.engine import sqlite_path
from orchestrator.errors import Unavailable
from orchestrator.settings import ServerSettings
from orchestrator.state_folder import prepare_state_dir
from workers.system.private_files import describe_owner, is_own


def choose_state_dir(state_dir_option: Path | None) -> Path:
    """Return the service's state folder.

    Raises SettingsError rather than start an empty installation beside one with jobs.
    """
    explicit_dir = systemd.find_state_dir(unit_files.SERVER, state_dir_option)
    folder = state_folder(explicit_dir)
    if folder.exists() and not is_own(folder.resolve()):
        raise SettingsError(
            f"runs as root, but {folder} belongs to "
            f"{describe_owner(folder.resolve())}; {_explain_takeover(folder)}",
            field="--service",
        )
    # The service would start empty in root's default folder. Look for an earlier installation in
    # the home of the user who ran sudo.
    if explicit_dir is None and not _had_server(folder):
        sudo_user_dir = Path(
            os.path.expanduser(f"~{os.environ.get('SUDO_USER', '')}/.local/state/keepstep")
        )
        if _had_server(sudo_user_dir):
            raise SettingsError(
                f"would start without the jobs and history in {sudo_user_dir}. "
                f"To keep them, {_explain_takeover(sudo_user_dir)}. "
                f"To start empty, add `--state-dir {folder}`",
                field="--service",
            )
    return folder


def _had_server(folder: Path) -> bool:
    return os.path.exists(folder / server_record.LOCK_FILE)


def _explain_takeover(folder: Path) -> str:
    """Return the steps that hand an existing state folder over to the service."""
    path = shlex.quote(str(folder))
    return (
        f"run `keepstep down` without sudo, then `sudo chown -R root: {path}`, "
        f"and then this command with `--state-dir {path}`"
    )


def install_server_service(
    settings: ServerSettings,
    nodes: int | None,
    gpus_per_node: int | None,
    say: Callable[[str], None],
) -> ServerRecord:
    """Install or update the service. Once it answers, return its record: address, pid and token.

    Raises SettingsError, Unavailable.
    """
    if settings.cluster_host:
        resolve_host(settings.cluster_host)  # a typo must not stop the running service
    prepare_state_dir(settings.state_dir)
    systemd.stop_unit(unit_files.SERVER, say)
    # The service has stopped, so a server that still holds the lock was started by hand.
    if server_record.is_lock_held(settings.state_dir):
        raise SettingsError(
            f"a server already runs on {settings.state_dir}; "
            "stop it with Ctrl-C, and run this command again",
            field="--service",
        )
    with server_record.hold_state_lock(settings.state_dir):
        # A Ray cluster that still runs is outside the unit, so a reboot would kill it before its
        # jobs are saved. End it now, and let the service start a new one.
        if embedded_cluster.find_cluster(settings.state_dir):
            maintenance.save_and_end_cluster(settings, "must restart inside the service", say)
    option_values = {
        "--storage": settings.storage,
        "--nodes": nodes,
        "--gpus-per-node": gpus_per_node,
    }
    options = [f"{name}={value}" for name, value in option_values.items() if value is not None]
    say(f"starting {unit_files.SERVER} ...")
    unit = unit_files.render_server(systemd.PROGRAM, options, systemd.list_mounts())
    systemd.install_unit(
        unit_files.SERVER,
        unit,
        systemd.choose_variables(unit_files.SERVER, _collect_variables(settings), say),
    )
    _link_as_default(settings.state_dir, say)
    running = read_server_record(settings.state_dir)
    if running is None:
        raise Unavailable(
            f"{unit_files.SERVER} has stopped again; `journalctl -u {unit_files.SERVER}` shows why"
        )
    return running


def fetch_invitation(running: ServerRecord) -> Invitation:
    """Return the `keepstep join` command that other machines run, with a new join token.

    The service must not print it, because other users may read the journal.
    """
    token = JoinToken(read_pin(Path(running.certificate)), int(time.time() + LIFETIME_S))
    return make_invitation(running.address, token.sign(running.token), as_service=True)


def _collect_variables(settings: ServerSettings) -> dict[str, str]:
    """Return this process's environment with the options of the command.

    Paths become absolute, because the service runs in /.
    """
    values = {
        "STATE_DIR": settings.state_dir,
        "HOST": settings.host,
        "PORT": settings.port,
        "STORAGE": settings.storage,
    }
    for name, path in {
        "TLS_CERTIFICATE": settings.tls_certificate,
        "TLS_KEY": settings.tls_key,
    }.items():
        if path is not None and not path.is_absolute():
            values[name] = path.absolute()
    # The URL of an SQLite database may have a relative path too.
    database = sqlite_path(settings.database_url)
    if database and "KEEPSTEP_DATABASE_URL" in os.environ:
        values["DATABASE_URL"] = make_url(settings.database_url).set(database=str(database))
    return os.environ | {f"KEEPSTEP_{name}": str(value) for name, value in values.items()}


def _link_as_default(folder: Path, say: Callable[[str], None]) -> None:
    """Let root's commands find the service without --state-dir."""
    default = platformdirs.user_state_path("keepstep")
    if not os.path.lexists(default):
        default.parent.mkdir(parents=True, exist_ok=True)
        default.symlink_to(folder)
    elif default.resolve() != folder.resolve():
        say(f"{default} is another state folder, so your commands need `--state-dir {folder}`")


NOTICE_S = 5.0  # for the server to see that the node has left


def replace_membership(
    state_dir: Path, url: str, token: str, machine: MachineOptions, say: Callable[[str], None]
) -> None:
    """Stop the node's running service, and ask the server at ``url`` to admit this machine again.

    After a success, the service stays stopped, and the caller starts it with the new membership.
    After a failure, it runs again with the old one. Raises as ``join_client.request_membership``.
    """
    # Try the token with a harmless request first, so that an expired one interrupts no jobs.
    PinnedServer(url, token).post(protocol.FACTS, None, protocol.ServerFacts)
    systemd.stop_unit(unit_files.NODE, say)
    try:
        say("checking this machine ...")
        # The server refuses a machine that is in the cluster already, so give it time to see that
        # we have left.
        time.sleep(NOTICE_S)
        join_client.save_membership(state_dir, join_client.request_membership(url, token, machine))
    except BaseException:
        systemd.start_unit(unit_files.NODE)
        raise


def install_node_service(
    state_dir: Path, variables: Mapping[str, str], say: Callable[[str], None]
) -> str:
    """Install or update the service, and return the cluster's address once the node has joined.

    Raises SettingsError, Unavailable.
    """
    head = join_client.load_membership(state_dir).head
    node_drain.read_drain_seconds()  # the service would fail again and again on a bad value
    unit = unit_files.render_node(systemd.PROGRAM, systemd.list_mounts())
    systemd.stop_unit(unit_files.NODE, say)
    # The service has stopped, so a node that still runs is a `keepstep join` outside of it.
    join_client.require_no_node(state_dir)
    say(f"starting {unit_files.NODE}, which waits for the cluster at {head} ...")
    variables = systemd.choose_variables(unit_files.NODE, variables, say)
    return systemd.install_unit(
        unit_files.NODE, unit, {**variables, systemd.STATE_DIR: str(state_dir)}
    )
