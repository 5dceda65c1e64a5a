"""The commands for one machine of a cluster: `keepstep head`, `worker`, `node record` and `join`.

With a URL and a join token, `join` asks the server to admit the machine. It saves the result, the
membership, in the state folder. The node then runs from that file, either in the foreground or as a
systemd service.
"""

import os
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from api.cli import systemd, unit_files
from keepstep.cli import show
from keepstep.cli.commands.options import AsJson
from keepstep.client.discovery import state_folder
from keepstep.client.errors import SettingsError
from workers.contract.health import CHECK_COMMAND, REPAIR_COMMAND

if TYPE_CHECKING:
    from orchestrator.cluster.processes.ray_node import NodeOptions, RunningNode


NO_TLS_WARNING = (
    "warning: tokens and secrets cross the network in clear, "
    "and projects cannot have Unix users. Set RAY_USE_TLS=1 on all machines"
)
RAY_PORT = 6379
HeadAddressOption = Annotated[
    str | None,
    typer.Option(
        "--address",
        help=(
            "This machine's address for the others. "
            "Default: that of the card with the default route."
        ),
    ),
]
AddressOption = Annotated[
    str | None,
    typer.Option(
        "--address", help="This machine's address. Default: that of the card that reaches the head."
    ),
]
ServiceOption = Annotated[
    bool,
    typer.Option(
        "--service", help="Install or update a systemd service that survives reboots. Needs root."
    ),
]
NodeNameOption = Annotated[
    str | None,
    typer.Option(
        "--name",
        help="The node's name, which keeps its cordon and history. Default: the host name.",
    ),
]
CpusOption = Annotated[
    int | None,
    typer.Option(
        min=0, max=10_000, help="CPU cores for jobs. Default: all that this process may use."
    ),
]
GpusOption = Annotated[
    int | None, typer.Option(min=0, max=1000, help="GPUs for jobs. Default: all.")
]
MemoryOption = Annotated[
    float | None,
    typer.Option(
        "--memory-gb",
        min=0.1,
        max=1e6,
        help="GiB of memory for jobs. Default: 80 % of the usable memory.",
    ),
]
TempDirOption = Annotated[
    Path | None,
    typer.Option(
        "--temp-dir",
        help=(
            "Folder for Ray's files of this node. Keep the path short. Default: a new one in /tmp."
        ),
    ),
]
LabelsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--label",
        help=(
            "Label NAME=VALUE of this node. Can be repeated. "
            "gpu_type=NAME replaces the GPU type that Ray finds."
        ),
    ),
]
RepairCommandOption = Annotated[
    str | None,
    typer.Option(
        metavar="COMMAND",
        help=(
            "Shell command that repairs this machine once a fault has drained it. "
            f"Default: {REPAIR_COMMAND}, or none."
        ),
    ),
]
CheckCommandOption = Annotated[
    str | None,
    typer.Option(
        metavar="COMMAND",
        help=(
            "Shell command that checks this machine each minute. If it fails, the node gets no "
            f"new jobs. Default: {CHECK_COMMAND}, or none."
        ),
    ),
]


def head(
    name: NodeNameOption = None,
    address: HeadAddressOption = None,
    port: Annotated[
        int, typer.Option(min=1024, max=65535, help="TCP port for the other machines.")
    ] = RAY_PORT,
    cpus: Annotated[int, typer.Option(min=0, max=10_000, help="CPU cores for jobs.")] = 0,
    gpus: Annotated[int, typer.Option(min=0, max=1000, help="GPUs for jobs.")] = 0,
    memory_gb: MemoryOption = None,
    temp_dir: TempDirOption = None,
    as_json: AsJson = False,
) -> None:
    """Connect several machines to a cluster. Run this on one of them, and `keepstep worker` on the
    others.

    This runs the head of a Ray cluster. On SIGTERM or Ctrl-C, all jobs save before it stops. Set
    the same RAY_AUTH_TOKEN on all machines. Also set RAY_USE_TLS=1, or everyone who can read the
    network can run programs on them.
    """
    from orchestrator.cluster.processes.ray_node import MachineOptions, NodeOptions

    machine = MachineOptions(address, cpus, gpus, memory_gb, name=name)
    _announce_start(as_json)
    run_node(NodeOptions(machine, port=port, ray_folder=_choose_ray_folder(temp_dir)), as_json)


def worker(
    cluster: Annotated[
        str | None,
        typer.Argument(
            metavar="HOST:PORT", help="The cluster's head. Default: KEEPSTEP_RAY_ADDRESS."
        ),
    ] = None,
    name: NodeNameOption = None,
    address: AddressOption = None,
    cpus: CpusOption = None,
    gpus: GpusOption = None,
    memory_gb: MemoryOption = None,
    temp_dir: TempDirOption = None,
    label: LabelsOption = None,
    as_json: AsJson = False,
) -> None:
    """Let this machine train jobs. It waits for the cluster of `keepstep head`, and rejoins when
    that restarts.

    On SIGTERM or Ctrl-C, its jobs save or move first. It waits while a save makes progress, or for
    at most KEEPSTEP_DRAIN_SECONDS if that is set.
    """
    from orchestrator.cluster.processes.ray_node import MachineOptions, NodeOptions
    from orchestrator.settings import load_server_settings

    cluster = cluster or load_server_settings().ray_address
    if cluster is None:
        raise SettingsError(
            "which cluster? Give the address of `keepstep head`, "
            "or set KEEPSTEP_RAY_ADDRESS=host:port",
            field="ray_address",
        )
    machine = MachineOptions(address, cpus, gpus, memory_gb, parse_labels(label), name)
    _announce_start(as_json)
    run_node(NodeOptions(machine, cluster, ray_folder=_choose_ray_folder(temp_dir)), as_json)


def _choose_ray_folder(temp_dir: Path | None) -> Path | None:
    return temp_dir / "private" / "ray" if temp_dir else None


def run_node(
    options: NodeOptions, as_json: bool, notify: Callable[[str], None] | None = None
) -> None:
    """Run a node until a signal stops it, and print what it does. Raises Unavailable.

    ``notify`` gets the head's address each time that the node has joined.
    """
    from orchestrator.cluster.processes.node_supervisor import NodeSupervisor

    def announce(node: RunningNode) -> None:
        if notify:
            notify(node.cluster)
        if as_json:
            show.print_json(asdict(node))
        elif options.head is None:
            show.print_line(
                f"cluster: {node.cluster}\nOther machines join with: keepstep worker {node.cluster}"
            )
        else:
            resources = f"{node.cpus} CPUs, {node.gpus} GPUs and {node.memory_gb} GiB"
            show.print_line(
                f"this machine has joined {node.cluster} as {node.name}, and offers {resources}"
            )
        sys.stdout.flush()

    def say(text: str) -> None:
        if as_json:
            show.print_json({"detail": text}, sys.stderr)
        else:
            show.print_remark(text)
        sys.stderr.flush()

    NodeSupervisor(options, announce, say).run()


def name_commands(repair_command: str | None, check_command: str | None) -> dict[str, str]:
    """Return the given ones of these two options as variables. An empty one turns it off."""
    given = {REPAIR_COMMAND: repair_command, CHECK_COMMAND: check_command}
    return {name: command for name, command in given.items() if command is not None}


def parse_labels(texts: list[str] | None) -> dict[str, str]:
    """Parse the values of --label. Raises SettingsError."""
    labels = {}
    for text in texts or ():
        name, separator, value = text.partition("=")
        if not name or not separator:
            raise SettingsError(f"{text!r} must have the form NAME=VALUE", field="--label")
        labels[name] = value
    return labels


def record(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The YAML file to write.")],
    seconds: Annotated[int, typer.Option(min=0, max=3600, help="How long to record.")] = 60,
    as_json: AsJson = False,
) -> None:
    """Record what this machine's GPUs, kernel log and disks report, for drills and bug reports.
    Needs no server.

    To play the file on a node, copy it to devices/NODE.yaml in the server's state folder.
    """
    from keepstep.client.submission.yaml_text import format_yaml
    from workers.health.config_files import load_config
    from workers.health.probes import devices

    with file.open("w", buffering=1) as output:  # the file is usable even if the machine crashes
        if not as_json:
            show.print_remark(f"recording for {seconds} s ...")
        for frame in devices.record_device(load_config(), seconds):
            output.write(format_yaml([frame], inline_lists=True))
    show.print_result(
        {"file": str(file)},
        f"wrote {file}; to play it, copy it to devices/NODE.yaml in the server's state folder",
        as_json,
    )


def _announce_start(as_json: bool) -> None:
    """Say that the node is starting, and warn if Ray runs without TLS. Silent with --json."""
    from workers.system import ray_tls

    if not as_json:
        if not ray_tls.is_enabled():
            show.print_remark(NO_TLS_WARNING)
        show.print_remark("starting ...")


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
    from api.cli import services
    from api.joining import join_client
    from orchestrator.cluster.processes.ray_node import MachineOptions

    say = (lambda _: None) if as_json else show.print_remark
    folder = _choose_service_folder(state_dir) if service else state_folder(state_dir)
    commands = name_commands(repair_command, check_command)
    machine = MachineOptions(address, cpus, gpus, memory_gb, parse_labels(label), name, commands)
    join_token = token or os.environ.get(TOKEN_VARIABLE, "")
    if url is not None and service and systemd.is_running(unit_files.NODE):
        # The node service already runs, and gets a new cluster or new options.
        services.replace_membership(folder, url, join_token, machine, say)
    # A new membership. Saving it needs the node's lock, so fail before the slow checks if a node
    # runs.
    elif url is not None:
        join_client.require_no_node(folder)
        say("checking this machine ...")
        join_client.save_membership(
            folder, join_client.request_membership(url, join_token, machine)
        )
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
    head = services.install_node_service(folder, _node_environment(), say)
    show.print_result(
        {"cluster": head}, f"this machine has joined {head}, and rejoins at each boot", as_json
    )


def _choose_service_folder(state_dir_option: Path | None) -> Path:
    """Return the node service's state folder, and load the service's saved environment."""
    systemd.require_root_and_systemd()
    folder = state_folder(systemd.find_state_dir(unit_files.NODE, state_dir_option))
    systemd.adopt_environment(unit_files.NODE, folder)
    return folder


def _run_member(folder: Path, as_json: bool, has_token: bool) -> None:
    """Run this machine as a node of the cluster that it has joined, until it is stopped.

    ``has_token``: whether this process was given a join token. Jobs could read that token, or
    private variables, in /proc. So a process that has either first replaces itself with a clean
    `keepstep join`, which comes here again.
    """
    from api.joining import join_client
    from orchestrator.cluster.processes.ray_node import NodeOptions

    member = join_client.load_membership(folder)
    environment = _node_environment()
    has_private_variables = environment != dict(os.environ)
    if has_token or has_private_variables:
        _restart_without_secrets(folder, as_json, environment)
    options = NodeOptions(
        member.machine, member.head, log=folder / "node.log", variables=member.ray_variables
    )
    with join_client.hold_node_lock(folder):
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
