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

DOING = {"reading": "Reading", "sending": "Sending", "waiting": "Waiting for the server"}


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
    if (path is not None) + listing + (delete is not None) != 1:
        raise BadInput("give exactly one of PATH, --list and --delete")
    client = connect(state_dir)
    if delete is not None:
        client.delete_upload(delete)
        show.print_json({"deleted": delete}) if as_json else show.print_line(f"Deleted {delete}")
    elif path is None:
        _list(client, as_json)
    elif as_json:
        show.print_json(_send(client, path))
    else:
        sent = _send(client, path)
        show.print_remark(
            f"Stored {sent['files']} file{'s' * (sent['files'] != 1)}, "
            f"{format_bytes(sent['bytes'])}. Add this to your job file:"
        )
        print(f'inputs: {{"{sent["id"].rpartition("-")[0]}": "{sent["input"]}"}}')


def _send(client: Client, path: Path) -> Upload:
    from rich import progress  # slow to import
    from rich.console import Console

    columns = (
        progress.BarColumn(),
        progress.DownloadColumn(True),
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
    shown = ""

    def update(doing: str, done: int, total: int) -> None:
        nonlocal shown
        if doing != shown:
            shown = doing
            bar.reset(task, description=DOING[doing], completed=done, total=total)
            if bar.disable:
                show.print_remark(
                    f"{DOING[doing]}: {format_bytes(done)} of {format_bytes(total)} done"
                )
        bar.update(task, completed=done)

    with bar:
        return client.upload(path, update)


def _list(client: Client, as_json: bool) -> None:
    items = client.uploads()
    if as_json:
        show.print_json_items(items)
        return
    states = {True: "complete", False: "incomplete"}
    rows = [
        [
            u["input"],
            u["files"],
            format_bytes(u["bytes"]),
            states[u["complete"]],
            show.format_age(u["updated_at"]),
        ]
        for u in items
    ]
    show.print_table(["INPUT", "FILES", "SIZE", "STATE", "AGE"], rows)
