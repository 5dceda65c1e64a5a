"""Turns a job's `command` into the command of one rank.

PURE. A string is split as a shell would split it, so that `python train.py` keeps its warm start.
Only one that needs a shell gets one.

`torchrun`, `accelerate launch` and `deepspeed` are translated. Their options for rendezvous,
restarts and logs have no effect, because KeepStep does those itself.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.frameworks.registry import base_framework
from keepstep.launcher.command.program import PythonProgram, parse_python
from keepstep.system.compat import POSSESSIVE

# Otherwise `python train.py | tee log` would succeed after a crash.
SHELL = ("bash", "-eo", "pipefail", "-c")
_INTERPRETER = re.compile(r"python(3(\.\d+)?)?")
# Matches an escaped character, or a quoted text without anything that a shell expands.
_LITERAL_TEXT = re.compile(rf"""'[^']*'|"(?:[^"\\$`]|\\["\\])*{POSSESSIVE}"|\\.""", re.DOTALL)
_SHELL_SYNTAX = re.compile(
    r"[|&;<>()$`*?{\n\r\\]|(?:^|\s)#|(?:^|[\s=])~|^\w+=|^(?:[.!]|cd|eval|exec|exit|source|time)(?:\s|$)"
)
_VARIABLE = re.compile(r"\$(?:\w+|\{\w+\})")
# The alternatives without a name only skip escaped and quoted text.
_LINE_BREAK = re.compile(
    rf"""(?P<stray_backslash>(?<=\s)\\[ \t]|\\\ (?=--?\w))  # blanks or YAML hide its line break
    | \\[\s\S] | '[^']*' | "(?:[^"\\]|\\[\s\S])*{POSSESSIVE}"
    | (?:(?<!\S)\#.*|\n[ \t]*)+(?=(?P<next>.?))  # with the comments around it
    """,
    re.VERBOSE,
)
# A script in which indentation has another meaning: all of it is indented, or it has blocks.
_INDENTED_SCRIPT = re.compile(r"\A\n*[ \t]|^[ \t]*(if|for|while|until|case) |[({]$", re.MULTILINE)
# An indented line that only arguments would begin like: --lr 0.1, or lr=0.1 as for Hydra.
_INDENTED_ARGUMENTS = re.compile(r"(?<!\\)\n([ \t]+-|([ \t]+[^\s=]+=\S*)+$)", re.MULTILINE)


def join_lines(text: str, is_folded: bool = False) -> str:
    """Join the lines of a command that a shell would run separately, though they are arguments.

    These are lines that begin with an option, and indented ones among them. ``is_folded``: the
    author has asked YAML for one line, so every indented line counts.
    """
    if "<<" in text:  # the lines of a here-document are data
        return text
    has_hanging_lines = is_folded or _INDENTED_ARGUMENTS.search(text)
    joins_indented = has_hanging_lines and not _INDENTED_SCRIPT.search(text)

    def join(match: re.Match[str]) -> str:
        is_indented = match["next"] and match[0].endswith((" ", "\t"))
        is_continued = match["next"] == "-" or (joins_indented and is_indented)
        return " " if match["stray_backslash"] or is_continued else match[0]

    return _LINE_BREAK.sub(join, text)


def split_command(text: str) -> list[str]:
    """Return program and arguments. Raises ValueError if a quote is not closed."""
    text = join_lines(text)
    # Join lines that end with a backslash, except inside quotes. The pattern matches each escaped
    # character and each literal quoted text as a whole, and we drop only the escaped newlines.
    joined = _LITERAL_TEXT.sub(
        lambda match: "" if match[0] == "\\\n" else match[0], text.lstrip().rstrip("\n")
    )
    # Blank out quoted and escaped text first, because its characters mean nothing to a shell.
    needs_shell = _SHELL_SYNTAX.search(_LITERAL_TEXT.sub("-", joined))
    if needs_shell:
        return [*SHELL, text]
    try:
        return shlex.split(joined)
    except ValueError:
        raise ValueError(
            "has a quote that is not closed; close it, or write the command as a list"
        ) from None


def add_arguments(command: Sequence[str], arguments: Sequence[str]) -> list[str]:
    """Return the command with more arguments for its program.

    They go to the end of an ordinary command. For `bash -c LINE`, they become the shell's arguments
    if LINE passes those on with "$@", and are otherwise appended to LINE. Raises ValueError if it
    is a line of shell that has no place for them.
    """
    position = _find_shell_line(command)
    if position is None or not arguments:
        return [*command, *arguments]
    line = command[position]
    shell_arguments = command[position + 1 :] or command[:1]  # the first word after the line is $0
    forwards_arguments = re.search(r"\$\{?[@*]", line)  # $@ or $*
    if forwards_arguments:
        return [*command[:position], line, *shell_arguments, *arguments]
    # Arguments at the end would miss the program if a pipe, another command or a comment follows.
    has_several_parts = re.search(r"[|;\n]|(?<![<>])&|\s#", _LITERAL_TEXT.sub("-", line.strip()))
    if has_several_parts:
        raise ValueError(
            "need a place in a command with several parts; "
            'write "$@" there, as in python train.py "$@" | tee log'
        )
    return [*command[:position], f"{line.rstrip()} {shlex.join(arguments)}", *shell_arguments]


def _find_shell_line(command: Sequence[str]) -> int | None:
    """Return the position of LINE in `bash -c LINE`."""
    if posixpath.basename(command[0]) not in ("bash", "sh", "dash", "zsh"):
        return None
    for position, word in enumerate(command[1:-1], start=1):
        if re.fullmatch(r"-[a-z]*c[a-z]*", word):
            return position + 1
        # A word that is neither an option nor the value of -o names a script, so no -c follows.
        if not word.startswith("-") and not command[position - 1].endswith("o"):
            break
    return None


def is_python(word: str) -> bool:
    """Return whether ``word`` names any Python, such as `python3.12` or `.venv/bin/python`."""
    return _INTERPRETER.fullmatch(posixpath.basename(word)) is not None


def find_python_program(command: Sequence[str]) -> PythonProgram | None:
    """Return what ``command`` runs if it starts any Python."""
    if not is_python(command[0]):
        return None
    return parse_python(["python", *command[1:]])


ACCELERATE = "accelerate launch"
DEFAULT_CONFIG = ACCELERATE + (
    " would read {}, which is not part of the job; "
    "copy it into working_dir, and pass it with --config_file"
)
ALL_GPUS = ("gpu", "auto", "xpu", "-1")
_MAX_DIGITS = 9  # later digits of a number are ignored, because ``int`` refuses very long text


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
        local_ranks_filter logs_specs event_log_handler exit_barrier_timeout
        log_line_prefix_template""",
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
        """Return the command that the tool would run for one rank."""
        if "no_python" in self.options:
            interpreter = []
        elif self.options.keys() & {"m", "module"}:
            interpreter = ["python", "-m"]
        else:
            interpreter = ["python"]
        script, *arguments = self.script
        if self.tool == "deepspeed" and "no_local_rank" not in self.options:
            arguments.insert(0, f"--local_rank={local_rank}")
        return [*interpreter, script, *arguments]

    def reads_default_config(self) -> bool:
        """Return whether the tool would read the file that `accelerate config` leaves behind."""
        return self.tool == ACCELERATE and not self.options.keys() & {"config_file", "cpu"}

    def per_node(self, nodes: int, gpus: int) -> int | None:
        """Return the ranks per node that the options ask for; None if they leave it open.

        ``gpus`` is the number per node. Numbers are cut to _MAX_DIGITS, because ``int`` refuses
        very long text. Raises BadCommand.
        """
        # accelerate counts the ranks of all nodes. The other tools count those of one node.
        total = self.options.get("num_processes")
        if total:
            if not total.isdecimal() or int(total[:_MAX_DIGITS]) % nodes:
                raise BadCommand(
                    f"num_processes of {self.tool} is {total}, but must be a multiple of "
                    f"resources.nodes = {nodes}"
                )
            return int(total[:_MAX_DIGITS]) // nodes
        value = "gpu" if self.tool == "deepspeed" else None  # the tool's default
        for name in TOOLS[self.tool].per_node.split():
            if name in self.options:
                value = self.options[name]
                break
        if value is None:
            return None
        # The tool would start one rank per GPU. Without GPUs, that leaves the number open.
        if value in ALL_GPUS:
            return gpus or None
        if not value.isdecimal():
            raise BadCommand(
                f"{self.tool} asks for {value!r} ranks per node; "
                "use a number, or leave the option out"
            )
        return int(value[:_MAX_DIGITS])

    def check(self, nodes: int, per_node: int | None, gpus: int) -> None:
        """Raise BadCommand if the options contradict the job's resources.

        ``per_node``: None if the job leaves that open.
        """
        option = TOOLS[self.tool].nodes
        # The option's value is a number, "MIN:MAX", or "-1" for any number. A limit that is not a
        # number counts as 0. Long ones are cut, because ``int`` refuses very long text.
        requested_nodes = self.options.get(option, "-1")
        limits = [
            int(limit[:_MAX_DIGITS]) if limit.isdecimal() else 0
            for limit in requested_nodes.split(":")
        ]
        if requested_nodes != "-1" and not limits[0] <= nodes <= limits[-1]:
            raise BadCommand(
                f"{option} of {self.tool} is {requested_nodes}, but resources.nodes is {nodes}; "
                "change one of them"
            )
        ranks = self.per_node(nodes, gpus)
        if per_node is not None and ranks not in (None, per_node):
            raise BadCommand(
                f"{self.tool} would start {ranks} per node, but resources.processes_per_node is "
                f"{per_node}; make them equal"
            )


def find_tool(command: Sequence[str]) -> tuple[str, list[str]] | None:
    """Return the launch tool that the command starts, and the words after its name, or None."""
    if list(command[:2]) == ACCELERATE.split():
        return ACCELERATE, list(command[2:])
    # A tool may also run as `python -m MODULE`. Recognize that only with a bare "python" or
    # "python3", because a path would mean different things on the server and on a node.
    program = parse_python(list(command), python="python")
    if program is not None and program.kind == "module" and program.argv[0] in _MODULES:
        return _MODULES[program.argv[0]], program.argv[1:]
    return (_PROGRAMS[command[0]], list(command[1:])) if command[0] in _PROGRAMS else None


def is_launcher(program: PythonProgram) -> bool:
    """Return whether a Python program belongs to a tool that starts ranks.

    This includes the forms that ``find_tool`` does not recognize.
    """
    name = program.argv[0]
    if program.kind == "module":
        return name.startswith(_PACKAGES)
    return name.rpartition("/")[2] in (*_PROGRAMS, "accelerate")


def parse_launch(framework: str, command: Sequence[str]) -> LaunchCommand | None:
    """Parse a launch tool's command. Return None if the command runs as it is.

    Raises BadCommand.
    """
    if base_framework(framework) != "pytorch":
        return None
    found = find_tool(command)
    if found is None:
        return None
    name, words = found
    tool = TOOLS[name]
    remaining_words = list(words)
    options = {}
    known_options = f"{tool.nodes} {tool.per_node} {tool.switches} {tool.ignored or ''}".split()
    # Only accelerate has no list of ignored options, because its own parser checks them later.
    accepts_any_option = tool.ignored is None
    while remaining_words and remaining_words[0].startswith("-"):
        word = remaining_words.pop(0)
        if word == "--":
            break
        written, equals, value = word.partition("=")
        option = written.lstrip("-").replace("-", "_")
        if not accepts_any_option and option not in known_options:
            raise BadCommand(
                f"KeepStep starts the ranks in place of {name}, and has no {written}; "
                "remove it, or write its full name"
            )
        value_is_next_word = not equals and option not in tool.switches.split()
        if value_is_next_word and remaining_words:
            value = remaining_words.pop(0)
        options[option] = value
    if not remaining_words:
        raise BadCommand(f"{name} names no script after its options; add one")
    return LaunchCommand(name, words, options, remaining_words)


def count_shell_ranks(command: Sequence[str], nodes: int, gpus: int) -> int | None:
    """Return the ranks per node of a launch tool's line that needs a shell only for its variables.

    Return None for other commands, and if the line does not give the number.
    """
    if tuple(command[:-1]) != SHELL:
        return None
    try:
        launch = parse_launch("pytorch", split_command(_VARIABLE.sub("VALUE", command[-1])))
        return launch.per_node(nodes, gpus) if launch else None
    except ValueError:  # the tool itself will read its options
        return None


def rank_command(framework: str, command: Sequence[str], local_rank: int = 0) -> list[str]:
    """Return what a rank runs. A bad command stays as it is: the launcher reports it."""
    try:
        launch = parse_launch(framework, command)
    except BadCommand:
        launch = None
    return launch.command(local_rank) if launch else list(command)
