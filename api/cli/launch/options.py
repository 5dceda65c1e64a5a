"""The command line of `keepstep launch`: torchrun's options, ours, and what to run."""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from keepstep.client.errors import BadInput
from keepstep.client.run_folders import RUNS_FOLDER
from keepstep.launcher.command.command_line import TOOLS, is_python, split_command

_IS_TOO_OLD = "import sys; sys.exit(sys.version_info < (3, 10))"
# These say how nodes find each other, or shape torchrun's own logs and processes.
WITHOUT_EFFECT = (
    *(TOOLS["torchrun"].ignored or "").split(),
    "duplicate_stdout_filters",
    "duplicate_stderr_filters",
    "signals_to_handle",
    "numa_binding",
)
NAME = re.compile(r"\w[\w.=+-]{0,99}", re.ASCII)


class LaunchOptions(argparse.Namespace):
    nnodes: tuple[int, int] | None  # the fewest and the most
    nproc_per_node: int | str | None
    max_restarts: int | None
    local_ranks_filter: list[int] | None
    node_rank: int | None
    standalone: bool
    rdzv_endpoint: str | None
    rdzv_id: str | None
    master_addr: str | None
    master_port: str | None
    local_addr: str | None
    name: str | None
    resume: bool
    fresh: bool
    rehearse: bool
    settings: list[str]
    state_dir: Path
    command: list[str]  # of each rank; "python" stands for ``python``
    python: str
    replaces_torchrun: bool  # False: the command followed `--`


def parse_options(words: list[str]) -> LaunchOptions:
    """Raises BadInput. Exits after --help, and with code 2 after a wrong option."""
    options = _build_parser().parse_args(words, LaunchOptions())
    if options.virtual_local_rank:
        raise BadInput("is not supported; use LOCAL_RANK", field="--virtual-local-rank")
    if options.name is not None and not NAME.fullmatch(options.name):
        raise BadInput("needs 1 to 100 letters, digits and _ . = + -", field="--name")
    command = options.command[1:] if options.command[:1] == ["--"] else options.command
    if not command:
        raise BadInput("name a script, as in `keepstep launch train.py`, or a command after `--`")
    is_script = command == options.command or command[0].endswith(".py")
    options.replaces_torchrun = is_script or options.module or options.no_python
    if options.module:
        command = ["python", "-m", *command]
    elif is_script and not options.no_python:
        if not os.path.exists(command[0]):
            raise BadInput(f"{command[0]} does not exist. To run a command, put `--` before it")
        command = ["python", *command]
    elif len(command) == 1 and not shutil.which(command[0]):  # a line such as "a | tee log"
        command = _split_line(command[0])
    options.python = _find_python(command[0])
    options.command = ["python", *command[1:]] if is_python(command[0]) else command
    return options


def name_script(command: list[str]) -> str:
    scripts = [Path(word).stem for word in command if word.endswith((".py", ".sh"))]
    module = command[2:3] if command[:2] == ["python", "-m"] else []
    return next(filter(NAME.fullmatch, (*module, *scripts, Path(command[0]).name)), "run")[:60]


def _split_line(line: str) -> list[str]:
    try:
        return split_command(line) or [line]
    except ValueError as error:
        raise BadInput(str(error), field="command") from None


def _find_python(program: str) -> str:
    """Return the interpreter that the caller would get. Links stay, as they select a venv."""
    is_chosen = is_python(program) and program != "python"
    names = [program] if is_chosen else [os.environ.get("PYTHON_EXEC", "python"), "python3"]
    python = next(filter(None, map(shutil.which, names)), None)
    if python is None and is_python(program):
        raise BadInput(f"{names[0]} is not on your PATH; activate your training environment")
    if python and subprocess.call([python, "-ESc", _IS_TOO_OLD], stdin=subprocess.DEVNULL):
        if is_python(program):
            raise BadInput(
                f"KeepStep needs Python 3.10 or newer, but {python} is older or does not start; "
                "activate a newer environment"
            )
        python = None  # a shell script may activate a newer one
    return os.path.abspath(python or sys.executable)


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "keepstep launch",
        usage="%(prog)s [OPTIONS] SCRIPT [ARGUMENTS]\n       %(prog)s [OPTIONS] -- COMMAND",
        description="Train in this folder in place of torchrun, and resume after failures. "
        "Run the same command again to continue.",
        epilog="It also accepts torchrun's other options, and reads their PET_* variables. "
        "Exit codes: 0 finished, 1 failed, 2 refused, 75 a node or the storage has failed, "
        "128 + SIGNAL interrupted.",
    )

    def add(name: str, text: str = argparse.SUPPRESS, *short: str, **more: Any) -> None:
        """Add an option of torchrun, with both spellings and its variable."""
        default: Any = os.environ.get(f"PET_{name.upper()}") or None
        if more.get("action"):
            default = default not in (None, "0")
        spellings = dict.fromkeys((*short, f"--{name.replace('_', '-')}", f"--{name}"))
        parser.add_argument(*spellings, dest=name, help=text, default=default, **more)

    nodes = "Nodes that train, or MIN:MAX. Further nodes are spares. Default: all of srun's, or 1."
    add("nnodes", nodes, type=_parse_node_range, metavar="N")
    ranks = "Ranks on each node: a number, gpu, cpu or auto. Default: 1."
    add("nproc_per_node", ranks, "--nproc", type=_parse_ranks, metavar="N")
    restarts = "Restarts of a script that KeepStep cannot resume. Default: 0."
    add("max_restarts", restarts, type=_parse_count, metavar="N")
    shown = "Show only the output of these local ranks, such as 0,1."
    add("local_ranks_filter", shown, type=_parse_counts, metavar="RANKS")
    add("module", "Run SCRIPT as with `python -m`.", "-m", action="store_true")
    add("node_rank", type=_parse_count)
    add("redirects", argparse.SUPPRESS, "-r")
    add("tee", argparse.SUPPRESS, "-t")
    for switch in ("standalone", "no_python", "run_path", "virtual_local_rank"):
        add(switch, action="store_true")
    for name in set(WITHOUT_EFFECT) - {"r", "t", *vars(parser.parse_args([]))}:
        add(name)

    own = parser.add_argument
    own("--name", help="Name of the run. Default: one made of the script and its arguments.")
    start = parser.add_mutually_exclusive_group().add_argument
    start("--resume", action="store_true", help="Continue although something has changed.")
    start("--fresh", action="store_true", help="Start from step 0, and keep the earlier job.")
    own("--rehearse", action="store_true", help="Kill a rank once, and check the resume.")
    setting = "Set a field of the job spec, such as checkpoint.every_steps=500. Can be repeated."
    own("--set", dest="settings", action="append", default=[], metavar="FIELD=VALUE", help=setting)
    folder = f"Folder for the runs, which all nodes share. Default: {RUNS_FOLDER}."
    own("--state-dir", type=_parse_folder, default=RUNS_FOLDER, metavar="FOLDER", help=folder)
    own("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


def _parse_folder(text: str) -> Path:
    return Path(text).expanduser().absolute()


def _parse_count(text: str, least: int = 0) -> int:
    if not text.strip().isdecimal() or int(text) < least:
        raise argparse.ArgumentTypeError(f"{text!r} must be a whole number from {least} on")
    return int(text)


def _parse_counts(text: str) -> list[int] | None:
    return [_parse_count(part) for part in text.split(",")] if text else None


def _parse_ranks(text: str) -> int | str:
    return text if text in ("gpu", "cpu", "auto") else _parse_count(text, least=1)


def _parse_node_range(text: str) -> tuple[int, int]:
    fewest, _, most = text.partition(":")
    least = _parse_count(fewest, least=1)
    return least, _parse_count(most or fewest, least)
