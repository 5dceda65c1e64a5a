"""Translates `torchrun`, `accelerate launch` and `deepspeed` in a job's command into the command of
one rank.

PURE. Their options for meeting, restarts and logs have no effect, because KeepStep does those
itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.command.program import PythonProgram, parse_python
from keepstep.frameworks.registry import base_framework

ACCELERATE = "accelerate launch"
DEFAULT_CONFIG = ACCELERATE + (
    " would read {}, which is not part of the job; "
    "copy it into working_dir, and pass it with --config_file"
)
ALL_GPUS = ("gpu", "auto", "xpu", "-1")


class BadCommand(ValueError):
    """KeepStep cannot do what the command asks for."""


@dataclass(frozen=True)
class LaunchToolOptions:
    """The names of a tool's options, with spaces between them and `_` for `-`."""

    nodes: str
    per_node: str
    switches: str  # they take no value
    ignored: str | None  # None: the tool's own parser reads all other options


TOOLS = {
    "torchrun": LaunchToolOptions(
        "nnodes",
        "nproc_per_node nproc",
        "m module no_python standalone run_path",
        """rdzv_backend rdzv_endpoint rdzv_id rdzv_conf node_rank master_addr master_port local_addr
        max_restarts monitor_interval start_method shutdown_timeout role log_dir r redirects t tee
        local_ranks_filter logs_specs event_log_handler""",
    ),
    "deepspeed": LaunchToolOptions(
        "num_nodes",
        "num_gpus num_accelerators",
        "module no_python no_local_rank no_ssh no_ssh_check force_multi q quiet",
        "master_addr master_port node_rank launcher ssh_port log_level enable_each_rank_log",
    ),
    ACCELERATE: LaunchToolOptions(
        "num_machines",
        "",
        """m module no_python q quiet debug cpu multi_gpu same_network enable_cpu_affinity
        use_deepspeed use_fsdp use_megatron_lm use_parallelism_config dynamo_use_fullgraph
        dynamo_use_dynamic dynamo_use_regional_compilation fp8_use_autocast_during_eval
        downcast_bf16 tpu tpu_cluster no_tpu_cluster tpu_use_sudo ipex use_xpu use_tp""",
        None,
    ),
}
_PROGRAMS = {"torchrun": "torchrun", "deepspeed": "deepspeed", "accelerate-launch": ACCELERATE}
_PACKAGES = ("torch.distributed.", "accelerate.commands.", "deepspeed.launcher.")
_MODULES = {"torch.distributed.run": "torchrun", "accelerate.commands.launch": ACCELERATE}


@dataclass(frozen=True)
class LaunchCommand:
    """A parsed command of a launch tool such as torchrun.

    ``words``: all that follows the tool's name. ``script``: with its arguments.
    """

    tool: str
    words: list[str]
    options: dict[str, str]
    script: list[str]

    def command(self, local_rank: int | str = 0) -> list[str]:
        python = (
            []
            if "no_python" in self.options
            else ["python", "-m"]
            if self.options.keys() & {"m", "module"}
            else ["python"]
        )
        added = (
            [f"--local_rank={local_rank}"]
            if self.tool == "deepspeed" and "no_local_rank" not in self.options
            else []
        )
        return [*python, self.script[0], *added, *self.script[1:]]

    def reads_default_config(self) -> bool:
        """Whether the tool would take settings from the file that `accelerate config` has left on a
        machine.
        """
        return self.tool == ACCELERATE and not self.options.keys() & {"config_file", "cpu"}

    def per_node(self, nodes: int, gpus: int) -> int | None:
        """Return the ranks per node that the options ask for; None if they leave it open.

        Raises BadCommand.
        """
        total = self.options.get("num_processes")
        if total:
            if not total.isdecimal() or int(total[:9]) % nodes:
                raise BadCommand(
                    f"num_processes of {self.tool} is {total}, but must be a multiple of "
                    f"resources.nodes = {nodes}"
                )
            return int(total[:9]) // nodes
        default = "gpu" if self.tool == "deepspeed" else None
        value = next(
            (
                self.options[name]
                for name in TOOLS[self.tool].per_node.split()
                if name in self.options
            ),
            default,
        )
        if value is None or value in ALL_GPUS:
            return gpus if value and gpus else None
        if not value.isdecimal():
            raise BadCommand(
                f"{self.tool} asks for {value!r} ranks per node; "
                "use a number, or leave the option out"
            )
        return int(value[:9])

    def check(self, nodes: int, per_node: int | None, gpus: int) -> None:
        """Raise BadCommand if the options contradict the job's resources.

        ``per_node``: None if the job leaves that open.
        """
        asked = self.options.get(name := TOOLS[self.tool].nodes, "-1")
        limits = [int(limit[:9]) if limit.isdecimal() else 0 for limit in asked.split(":")]
        if asked != "-1" and not limits[0] <= nodes <= limits[-1]:
            raise BadCommand(
                f"{name} of {self.tool} is {asked}, but resources.nodes is {nodes}; "
                "change one of them"
            )
        ranks = self.per_node(nodes, gpus)
        if per_node is not None and ranks not in (None, per_node):
            raise BadCommand(
                f"{self.tool} would start {ranks} per node, but resources.processes_per_node is "
                f"{per_node}; make them equal"
            )


def find_tool(command: Sequence[str]) -> tuple[str, list[str]] | None:
    """Return the tool with which the command would start its own ranks, and the words that follow
    its name.
    """
    if list(command[:2]) == ACCELERATE.split():
        return ACCELERATE, list(command[2:])
    # A path would mean different things on the server and on a node.
    program = parse_python(list(command), python="python")
    if program is not None and program.kind == "module" and program.argv[0] in _MODULES:
        return _MODULES[program.argv[0]], program.argv[1:]
    return (_PROGRAMS[command[0]], list(command[1:])) if command[0] in _PROGRAMS else None


def is_launcher(program: PythonProgram) -> bool:
    """Return whether a Python program belongs to a tool that starts ranks, even in a form that
    ``find_tool`` does not replace.
    """
    name = program.argv[0]
    if program.kind == "module":
        return name.startswith(_PACKAGES)
    return name.rpartition("/")[2] in (*_PROGRAMS, "accelerate")


def parse_launch(framework: str, command: Sequence[str]) -> LaunchCommand | None:
    """Parse a launch tool's command. Return None if the command runs as it is.

    Raises BadCommand.
    """
    if base_framework(framework) != "pytorch" or (found := find_tool(command)) is None:
        return None
    name, words = found
    tool = TOOLS[name]
    rest = list(words)
    options = {}
    while rest and rest[0].startswith("-") and (word := rest.pop(0)) != "--":
        written, equals, value = word.partition("=")
        option = written.lstrip("-").replace("-", "_")
        if (
            tool.ignored is not None
            and option not in f"{tool.nodes} {tool.per_node} {tool.switches} {tool.ignored}".split()
        ):
            raise BadCommand(
                f"KeepStep starts the ranks in place of {name}, and has no {written}; "
                "remove it, or write its full name"
            )
        options[option] = (
            value if equals or option in tool.switches.split() or not rest else rest.pop(0)
        )
    if not rest:
        raise BadCommand(f"{name} names no script after its options; add one")
    return LaunchCommand(name, words, options, rest)


def rank_command(framework: str, command: Sequence[str], local_rank: int = 0) -> list[str]:
    """Return what a rank runs. A bad command stays as it is: the launcher reports it."""
    try:
        launch = parse_launch(framework, command)
    except BadCommand:
        launch = None
    return launch.command(local_rank) if launch else list(command)
