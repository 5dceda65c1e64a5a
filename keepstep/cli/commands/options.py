"""Options and arguments that several commands share, and the connection to the server."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from keepstep.cli import show
from keepstep.client.client import Client
from keepstep.client.discovery import LOOPBACK
from keepstep.client.errors import BadInput, ClientError, ServerDown
from keepstep.client.run_servers import find_runs
from keepstep.common.formatting import format_names


def complete_job(ctx: typer.Context) -> list[str]:
    """Return the names of active and recent jobs for the shell; none without a server."""
    try:
        jobs = Client(state_dir=ctx.params.get("state_dir")).list(limit=100, active_first=True)
    except ClientError:
        return []
    # The shell inserts a word without quotes, and a colleague can put `$(...)` into a name.
    return sorted(
        {job["name"] if re.fullmatch(r"\w[\w.=+-]*", job["name"]) else job["id"] for job in jobs}
    )


AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, as the REST API returns it.")]
StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir",
        help=(
            "The server's state folder, or a folder of runs. "
            "Default: KEEPSTEP_STATE_DIR, or .keepstep and one in your home."
        ),
    ),
]
JobRef = Annotated[
    str,
    typer.Argument(
        metavar="JOB",
        help="Job id or name. If the name starts with a dash, put `--` before it.",
        autocompletion=complete_job,
    ),
]
FileArgument = Annotated[
    Path | None,
    typer.Argument(metavar="FILE", help="Job spec in YAML or JSON. `-` reads standard input."),
]
FileOption = Annotated[Path | None, typer.Option("-f", "--file", help="The same as FILE.")]
ReasonOption = Annotated[
    str,
    typer.Option("-r", "--reason", help="Why you do this, for the audit log.", show_default=False),
]
LabelsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--label",
        metavar="NAME=VALUE",
        help="All jobs with this label, such as sweep=tune. If repeated, all must match.",
    ),
]
ProjectOption = Annotated[
    str | None, typer.Option(help="If you choose several jobs: only those of this project.")
]
RankOption = Annotated[int | None, typer.Option(help="Show only this rank.")]


def connect(state_dir: Path | None, reason: str = "", job: str | None = None) -> Client:
    """Return a client for the server in KEEPSTEP_SERVER, or else for the one of the state folder.

    ``reason``: why the user makes a change, for the audit log. ``job``: the command's JOB. If a run
    of `keepstep launch` has it, the client is for that run. Raises ServerDown, SettingsError.
    """
    runs = find_runs(state_dir) if job else []
    for run in runs:
        if job and run.has_job(job):
            return Client(state_dir=run.path, reason=reason)
    client = Client(state_dir=state_dir, reason=reason)
    try:
        url = urlsplit(client.address)
    except ServerDown as error:
        if not runs:
            raise
        names = format_names([run.path.name for run in runs], limit=10)
        raise ServerDown(
            f"no run here has the name or job id {job!r}, and {error.what}",
            remedy=f"the runs here are {names}",
        ) from error
    if sys.stderr.isatty() and url.scheme == "http" and url.hostname not in LOOPBACK:
        show.print_remark(
            f"warning: your token is sent to {client.address} unencrypted. "
            "Anyone who reads it can run programs there; use https"
        )
    return client


def choose_file(argument: Path | None, option: Path | None) -> Path:
    """Return the job file, whichever way the user named it. Raises BadInput."""
    if argument and option:
        raise BadInput(f"got both {argument} and -f {option}; name one job file", field="FILE")
    file = argument or option
    if file is None:
        raise BadInput(
            "is missing; name a job file, such as job.yaml. "
            "Without one, use `keepstep run python train.py`",
            field="FILE",
        )
    return file


def read_secret(prompt: str) -> str:
    """Ask for a secret without echoing it. Without a terminal, read a line of standard input."""
    if sys.stdin.isatty():
        return str(typer.prompt(prompt, hide_input=True, err=True)).strip()
    return sys.stdin.readline().strip()


def parse_max_cost(text: str) -> float | None:
    """Parse the value of --max-cost. None means no limit. Raises BadInput."""
    if text == "none":
        return None
    if not re.fullmatch(r"\d{1,13}(\.\d{1,12})?", text):
        raise BadInput(
            f"{text!r} is not an amount; use a number such as 500 or 12.50, or none",
            field="--max-cost",
        )
    return float(text)
