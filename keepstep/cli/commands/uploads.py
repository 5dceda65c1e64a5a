"""upload: send data to the server's storage, list it, and delete it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.cli.output import show
from keepstep.cli.output.terminal import raw_stream
from keepstep.client.client import Client
from keepstep.client.errors import BadInput
from keepstep.common.formatting.units import format_bytes

if TYPE_CHECKING:
    from keepstep.schemas import Upload

PHASE_LABELS = {"reading": "Reading", "sending": "Sending", "waiting": "Waiting for the server"}


def upload(
    path: Annotated[
        Path | None, typer.Argument(metavar="[PATH]", help="The folder or file to send.")
    ] = None,
    listing: Annotated[bool, typer.Option("--list", help="Only list the uploads.")] = False,
    delete: Annotated[
        str | None, typer.Option(metavar="ID", help="Only delete this upload.")
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Send a folder of data to the server, for `inputs`.

    If the upload is interrupted, run the same command again to continue. An upload stays until you
    delete it.
    """
    if [path is not None, listing, delete is not None].count(True) != 1:
        raise BadInput("give exactly one of PATH, --list and --delete")
    client = connect(state_dir)
    if delete is not None:
        client.delete_upload(delete)
        if as_json:
            show.print_json({"deleted": delete})
        else:
            show.print_line(f"Deleted {delete}")
    elif path is None:
        _print_uploads(client, as_json)
    elif as_json:
        show.print_json(_upload_with_progress(client, path))
    else:
        sent = _upload_with_progress(client, path)
        noun = "file" if sent["files"] == 1 else "files"
        show.print_remark(
            f"Stored {sent['files']} {noun}, "
            f"{format_bytes(sent['bytes'])}. Add this to your job file:"
        )
        name, _, _hash = sent["id"].rpartition("-")
        print(f'inputs: {{"{name}": "{sent["input"]}"}}')


def _upload_with_progress(client: Client, path: Path) -> Upload:
    """Upload ``path``, with a progress bar that starts over for each phase, such as "sending"."""
    from rich import progress  # slow to import
    from rich.console import Console

    columns = (
        progress.BarColumn(),
        progress.DownloadColumn(binary_units=True),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
    )
    bar = progress.Progress(
        "{task.description}",
        *columns,
        console=Console(file=raw_stream(sys.stderr)),
        disable=not sys.stderr.isatty(),
    )
    task = bar.add_task("")
    current_phase = ""

    def update(phase: str, done: int, total: int) -> None:
        nonlocal current_phase
        if phase != current_phase:
            current_phase = phase
            bar.reset(task, description=PHASE_LABELS[phase], completed=done, total=total)
            if bar.disable:  # without a terminal, each phase gets one line instead
                show.print_remark(
                    f"{PHASE_LABELS[phase]}: {format_bytes(done)} of {format_bytes(total)} done"
                )
        bar.update(task, completed=done)

    with bar:
        return client.upload(path, update)


def _print_uploads(client: Client, as_json: bool) -> None:
    items = client.uploads()
    if as_json:
        show.print_json_items(items)
        return
    states = {True: "complete", False: "incomplete"}
    rows = [
        [
            item["input"],
            item["files"],
            format_bytes(item["bytes"]),
            states[item["complete"]],
            show.format_age(item["updated_at"]),
        ]
        for item in items
    ]
    show.print_table(["INPUT", "FILES", "SIZE", "STATE", "AGE"], rows)
