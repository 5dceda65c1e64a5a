"""run: a job without a file."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any

import typer

from keepstep.cli.commands.jobs import (
    AfterOption,
    ArrayOption,
    DetachOption,
    RehearseOption,
    SetOption,
    WaitOption,
    apply_submit_options,
    submit_and_follow,
)
from keepstep.cli.commands.options import AsJson, StateDir
from keepstep.client.errors import BadInput

_GPUS = re.compile(
    r"(?:(?P<types>[^:]+):)?(?P<count>[0-9]{1,9})|(?P<only_types>[^:]*[A-Za-z][^:]*)"
)


def run(
    command: Annotated[
        list[str],
        typer.Argument(
            help="Program and arguments. Put `--` first if it shares an option with `run`."
        ),
    ],
    nodes: Annotated[int, typer.Option(min=1, help="Number of nodes.")] = 1,
    gpus: Annotated[
        str | None,
        typer.Option(metavar="[TYPE:]COUNT", help="GPUs on each node, such as 8 or H100:8."),
    ] = None,
    packages: Annotated[
        list[str] | None,
        typer.Option(
            "--with", metavar="PACKAGE", help="Add a package to the node's own. Repeat it for more."
        ),
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="Name of the job. Default: the script's.")
    ] = None,
    framework: Annotated[
        str | None,
        typer.Option(help="As in the job spec. Default: the one that the script imports."),
    ] = None,
    settings: SetOption = None,
    array: ArrayOption = None,
    after: AfterOption = None,
    rehearse: RehearseOption = False,
    detach: DetachOption = False,
    wait_for: WaitOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Run a command as a job, without a job file. This uploads the current folder, prints the job's
    id and follows its logs.

    For example: keepstep run --nodes 2 --gpus H100:8 --with datasets -- python train.py --lr 0.001

    Ranks, cores and memory follow the GPUs. Ctrl-C and exit codes work as for `submit`.
    """
    from keepstep.cli import spec_overrides
    from keepstep.client.submission import job_file
    from keepstep.launcher.command import command_line

    try:
        # A single argument is a whole command line, such as "python train.py | tee log".
        command = command_line.split_command(command[0]) if len(command) == 1 else command
    except ValueError as error:
        raise BadInput(f"{error}", field="command") from None
    if not command:
        raise BadInput("is empty; name a program after `--`", field="command")
    spec: dict[str, Any] = {
        "name": name,
        "framework": framework,
        "command": command,
        "working_dir": ".",
    }
    spec["resources"] = {"nodes": nodes}
    if gpus is not None:
        spec["resources"] |= parse_gpus(gpus)
    if packages:
        spec["runtime"] = {"packages": packages, "inherit": True}
    changes = spec_overrides.parse_changes(settings or ())
    # By default, the current folder is uploaded. That must not be the home folder, with its keys.
    if "working_dir" not in changes:
        job_file.refuse_home_folder(Path(), "add `--set working_dir={}`")
    spec = job_file.apply_changes(spec, changes)
    # Drop what neither an option nor --set has given, so that it gets its default.
    for field in ("name", "framework"):
        if spec[field] is None:
            del spec[field]
    loaded = apply_submit_options(job_file.read_job_file(spec), array, after, rehearse)
    submit_and_follow(loaded, detach, wait_for, as_json, state_dir)


def parse_gpus(text: str) -> dict[str, Any]:
    """Return the resources for `8`, `H100`, `H100:8` or `H100,H200:8`. Raises BadInput."""
    match = _GPUS.fullmatch(text)
    if match is None:
        raise BadInput(
            f"must be COUNT or TYPE:COUNT, such as 8 or H100:8, got {text!r}", field="--gpus"
        )
    types = match["types"] or match["only_types"]
    resources: dict[str, Any] = {"gpus_per_node": int(match["count"] or 1)}
    if types:
        resources["gpu_type"] = [name.strip() for name in types.split(",")]
    return resources
