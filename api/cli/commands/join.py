"""The command `keepstep join`, which adds this machine to a cluster.

With a URL and a join token, the command asks the server to admit the machine. It saves the
result, the membership, in the state folder. The node then runs from that file, either in the
foreground or as a systemd service.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from api.cli.commands.machine import (
    AddressOption,
    CheckCommandOption,
    CpusOption,
    GpusOption,
    LabelsOption,
    MemoryOption,
    NodeNameOption,
    RepairCommandOption,
    ServiceOption,
    name_commands,
    parse_labels,
    run_node,
)
from api.cli.service import systemd, units
from keepstep.cli.commands.options import AsJson
from keepstep.cli.output import show
from keepstep.client.discovery import state_folder
from keepstep.client.errors import SettingsError

TOKEN_VARIABLE = "KEEPSTEP_JOIN_TOKEN"
NodeStateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir",
        help="Where this machine remembers its cluster. Default: KEEPSTEP_STATE_DIR, or your home.",
    ),
]


def join(
    url: Annotated[
        str | None,
        typer.Argument(
            metavar="URL", help="The server. Default: continue in the cluster of last time."
        ),
    ] = None,
    token: Annotated[
        str | None, typer.Option(help=f"The join token. Default: {TOKEN_VARIABLE}.")
    ] = None,
    name: NodeNameOption = None,
    address: AddressOption = None,
    cpus: CpusOption = None,
    gpus: GpusOption = None,
    memory_gb: MemoryOption = None,
    label: LabelsOption = None,
    repair_command: RepairCommandOption = None,
    check_command: CheckCommandOption = None,
    service: ServiceOption = False,
    as_json: AsJson = False,
    state_dir: NodeStateDir = None,
) -> None:
    """Add this machine to a cluster.

    `keepstep up --host ADDRESS` and `keepstep node add` print the line to run. It first checks
    versions, ports, clock, shared memory, GPUs and storage. The machine then trains jobs until you
    stop the command, and rejoins by itself when the cluster restarts.

    After that, `keepstep join` alone continues with the same options. It needs no token.
    """
    from api.cli.service import node as node_service
    from api.joining import join_client, membership
    from orchestrator.cluster.processes.ray_node import MachineOptions

    say = (lambda _: None) if as_json else show.print_remark
    folder = _choose_service_folder(state_dir) if service else state_folder(state_dir)
    commands = name_commands(repair_command, check_command)
    machine = MachineOptions(address, cpus, gpus, memory_gb, parse_labels(label), name, commands)
    join_token = token or os.environ.get(TOKEN_VARIABLE, "")
    if url is not None and service and systemd.is_running(units.NODE):
        # The node service already runs, and gets a new cluster or new options.
        node_service.replace_membership(folder, url, join_token, machine, say)
    # A new membership. Saving it needs the node's lock, so fail before the slow checks if a node
    # runs.
    elif url is not None:
        membership.require_no_node(folder)
        say("checking this machine ...")
        membership.save_membership(folder, join_client.request_membership(url, join_token, machine))
    elif token is not None or machine != MachineOptions():
        # Without a URL, the saved membership is reused, so these options would be ignored.
        raise SettingsError(
            "is missing; add your options to the line that `keepstep node add` prints on "
            "the server",
            field="URL",
        )
    if not service:
        _run_member(folder, as_json, has_token=url is not None)
        return
    head = node_service.install_node_service(folder, _node_environment(), say)
    show.print_result(
        {"cluster": head}, f"this machine has joined {head}, and rejoins at each boot", as_json
    )


def _choose_service_folder(state_dir_option: Path | None) -> Path:
    """Return the node service's state folder, and load the service's saved environment."""
    systemd.require_root_and_systemd()
    folder = state_folder(systemd.find_state_dir(units.NODE, state_dir_option))
    systemd.adopt_environment(units.NODE, folder)
    return folder


def _run_member(folder: Path, as_json: bool, has_token: bool) -> None:
    """Run this machine as a node of the cluster that it has joined, until it is stopped.

    ``has_token``: whether this process was given a join token. Jobs could read that token, or
    private variables, in /proc. So a process that has either first replaces itself with a clean
    `keepstep join`, which comes here again.
    """
    from api.joining import membership
    from orchestrator.cluster.processes.ray_node import NodeOptions

    member = membership.load_membership(folder)
    environment = _node_environment()
    has_private_variables = environment != dict(os.environ)
    if has_token or has_private_variables:
        _restart_without_secrets(folder, as_json, environment)
    options = NodeOptions(
        member.machine, member.head, log=folder / "node.log", variables=member.ray_variables
    )
    with membership.hold_node_lock(folder):
        run_node(options, as_json, systemd.take_notifier())


def _node_environment() -> dict[str, str]:
    """Return this process's environment without the settings and secrets of servers, clients and
    other Ray clusters.
    """
    from orchestrator.settings import ServerSettings

    private = {
        TOKEN_VARIABLE,
        "KEEPSTEP_SERVER",
        *(f"KEEPSTEP_{name.upper()}" for name in ServerSettings.model_fields),
    }
    return {
        name: value
        for name, value in os.environ.items()
        if name.upper() not in private and not name.startswith("RAY_")
    }


def _restart_without_secrets(folder: Path, as_json: bool, environment: dict[str, str]) -> NoReturn:
    """Replace this process with a `keepstep join` that has no secrets.

    Jobs can read the arguments of this process in /proc, and perhaps its first environment.
    """
    sys.stderr.flush()
    command = [*systemd.PROGRAM, "join", "--state-dir", str(folder)]
    if as_json:
        command.append("--json")
    os.execve(sys.executable, command, environment)
