"""join."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from api.cli.commands.machine import Address, Cpus, Gpus, Labels, Memory, Name, parse_labels
from keepstep.cli.commands import show
from keepstep.cli.commands.options import AsJson
from keepstep.client.errors import SettingsError
from keepstep.client.finding import state_folder

TOKEN_VARIABLE = "KEEPSTEP_JOIN_TOKEN"
NodeStateDir = Annotated[
    Path | None, typer.Option("--state-dir", help="Where this machine remembers its cluster. Default: KEEPSTEP_STATE_DIR, or your home.")
]


def join(
    url: Annotated[str | None, typer.Argument(metavar="URL", help="The server. Default: continue in the cluster of last time.")] = None,
    token: Annotated[str | None, typer.Option(help=f"The join token. Default: {TOKEN_VARIABLE}.")] = None,
    name: Name = None,
    address: Address = None,
    cpus: Cpus = None,
    gpus: Gpus = None,
    memory_gb: Memory = None,
    label: Labels = None,
    as_json: AsJson = False,
    state_dir: NodeStateDir = None,
) -> None:
    """Add this machine to a cluster.

    `keepstep up --host ADDRESS` and `keepstep node add` print the line to run. It first checks versions, ports, clock, shared memory, GPUs
    and storage. The machine then trains jobs until you stop the command, and rejoins by itself when the cluster restarts.

    After that, `keepstep join` alone continues with the same options. It needs no token.
    """
    from api.joining import applicant, membership
    from orchestrator.adapters.ray.network_node import Machine

    folder = state_folder(state_dir)
    machine = Machine(address, cpus, gpus, memory_gb, labels=parse_labels(label), name=name)
    if url is not None:
        membership.require_no_node(folder)
        if not as_json:
            show.remark("checking this machine ...")
        membership.save(folder, applicant.apply(url, token or os.environ.get(TOKEN_VARIABLE, ""), machine))
    elif token is not None or machine != Machine():
        raise SettingsError("URL: is missing; add your options to the line that `keepstep node add` prints on the server")
    _run_member(folder, as_json, has_token=url is not None)


def _run_member(folder: Path, as_json: bool, has_token: bool) -> None:
    from api.cli.node_supervisor import NodeOrder, NodeSupervisor
    from api.joining import membership

    member, environment = membership.load(folder), _node_environment()
    if has_token or environment != dict(os.environ):
        _restart_without_secrets(folder, as_json, environment)
    with membership.only_one_node(folder):
        order = NodeOrder(machine=member.machine, head=member.head, as_json=as_json, log=folder / "node.log")
        NodeSupervisor(order, environment | member.ray_variables).run()


def _node_environment() -> dict[str, str]:
    """Return this process's environment without the settings and secrets of servers, clients and other Ray clusters."""
    from orchestrator.settings import Settings

    private = {TOKEN_VARIABLE, "KEEPSTEP_SERVER", *(f"KEEPSTEP_{name.upper()}" for name in Settings.model_fields)}
    return {name: value for name, value in os.environ.items() if name.upper() not in private and not name.startswith("RAY_")}


def _restart_without_secrets(folder: Path, as_json: bool, environment: dict[str, str]) -> NoReturn:
    """Replace this process, because jobs can read its arguments, and perhaps its first environment, in /proc."""
    sys.stderr.flush()
    command = [sys.executable, "-P", "-m", "keepstep.cli.main", "join", "--state-dir", str(folder), *["--json"] * as_json]
    os.execve(sys.executable, command, environment)
