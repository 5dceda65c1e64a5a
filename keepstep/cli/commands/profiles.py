"""profile: take, list and download traces."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.client import Client
from keepstep.client.errors import BadInput
from keepstep.common.formatting.units import format_bytes


def profile(
    job: JobRef,
    rank: Annotated[int, typer.Option(help="The rank to profile.")] = 0,
    listing: Annotated[bool, typer.Option("--list", help="Only list the job's profiles.")] = False,
    download: Annotated[
        str | None, typer.Option(metavar="ID", help="Only download this profile.")
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("-o", "--output", help="File or folder for the trace. Default: this folder."),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Trace five steps of a running job, and download the trace.

    Uses the profiler of the job's framework. The trace is also stored with the job. Exits with code
    1 if the profile fails.
    """
    if listing and (download or output):
        raise BadInput("--list downloads nothing. Leave out --list, or --download and --output")
    client = connect(state_dir)
    if listing:
        _print_profiles(client, job, as_json)
        return
    job = client.get(job)["id"]
    if download is None:
        download = client.profile(job, rank)["id"]
        show.print_remark(f"Profile {download}: waiting for five steps of rank {rank}")
    result = client.wait_for_profile(job, download)
    file = client.download_profile(job, download, output) if result["state"] == "READY" else None
    if as_json:
        show.print_json({**result, "saved_as": str(file) if file else None})
    elif file:
        viewer = "https://ui.perfetto.dev" if str(result["file"]).endswith(".json.gz") else "XProf"
        show.print_line(f"Saved {file} ({format_bytes(file.stat().st_size)}). Open it in {viewer}")
    else:
        show.print_remark(f"No trace: {result['problem']}")
    if file is None:
        raise typer.Exit(1)


def _print_profiles(client: Client, job: str, as_json: bool) -> None:
    items = client.profiles(job)
    if as_json:
        show.print_json_items(items)
        return
    show.print_table(
        ["ID", "RANK", "STATE", "STEPS", "SIZE", "PROBLEM"],
        [
            [
                item["id"],
                item["rank"],
                item["state"],
                item["steps"],
                # A profile without a trace has no size to format.
                item["bytes"] and format_bytes(item["bytes"]),
                item["problem"],
            ]
            for item in items
        ],
    )
