"""files and download: what a job has written."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.cli.output import show
from keepstep.cli.output.terminal import raw_stream
from keepstep.common.formatting.units import format_bytes, format_quantity


def files(
    job: JobRef,
    path: Annotated[
        str, typer.Argument(metavar="[PATH]", help="Only this file or folder.", show_default=False)
    ] = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """List a job's outputs and the files that it has saved.

    outputs/ has the stored outputs, work/ is the working directory, and saved/ is
    KEEPSTEP_CHECKPOINT_DIR.
    """
    items = connect(state_dir).files(job, path.rstrip("/"))
    if as_json:
        show.print_json_items(items)
    else:
        show.print_table(
            ["SIZE", "PATH"], [[format_bytes(file["bytes"]), file["path"]] for file in items]
        )


def download(
    job: JobRef,
    what: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME|PATH]",
            help="An output, or a path from `keepstep job files`. Default: all outputs.",
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "-o", "--output", metavar="FOLDER", help="Default: a folder named like the job's id."
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Download a job's outputs, or other files of the job.

    Verifies each file, and replaces one of the same name in FOLDER. If the download is interrupted,
    run it again to continue.
    """
    from rich import progress
    from rich.console import Console

    client = connect(state_dir)
    job = client.get(job)["id"]
    folder = output or Path(job)
    columns = (
        progress.BarColumn(),
        progress.DownloadColumn(),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
    )
    with progress.Progress(
        *columns,
        # The bar needs control characters, which our wrapper of stderr would escape.
        console=Console(file=raw_stream(sys.stderr)),
        transient=True,
        disable=as_json or not sys.stderr.isatty(),
    ) as bar:
        task = bar.add_task("")
        saved = client.download(
            job, what, folder, lambda done, total: bar.update(task, completed=done, total=total)
        )
    if as_json:
        show.print_json_items({**file, "saved_as": str(path)} for path, file in saved.items())
    else:
        size = format_bytes(sum(file["bytes"] for file in saved.values()))
        show.print_line(
            f"Saved and verified {format_quantity(len(saved), 'file')} ({size}) in {folder}"
        )
