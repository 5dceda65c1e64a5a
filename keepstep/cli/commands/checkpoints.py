"""checkpoints: list, verify, pin, unpin and download them."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands import show
from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.client.client import Client
from keepstep.client.errors import BadInput

if TYPE_CHECKING:
    from keepstep.client.answers import Checkpoint

VERBS = ("verify", "pin", "unpin", "download")


def checkpoints(
    words: Annotated[list[str], typer.Argument(metavar="[verify|pin|unpin|download] JOB [STEP]", help="JOB alone lists its checkpoints.")],
    output: Annotated[
        Path | None, typer.Option("-o", "--output", help="File or folder for the download, `-` for stdout. Default: JOB-step-STEP.tar.")
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """List, verify, pin, unpin or download checkpoints.

    A pinned checkpoint is kept until you unpin it. `verify` exits with code 0 if the checkpoint is intact, and 1 if it is damaged.
    """
    client = connect(state_dir)
    if len(words) == 1:
        _list(client, words[0], as_json)
        return
    verb, job, step = _parsed(words)
    if verb == "download":
        _download(client, job, step, output, as_json)
        return
    found = {"verify": client.verify_checkpoint, "pin": client.pin_checkpoint, "unpin": client.unpin_checkpoint}[verb](job, step)
    if as_json:
        show.as_json(found)
    else:
        show.line(f"step {found['step']}: {_state(found)}")
    if verb == "verify" and found["problem"]:
        raise typer.Exit(1)


def _parsed(words: list[str]) -> tuple[str, str, int]:
    if len(words) != 3 or words[0] not in VERBS:
        raise BadInput(f"write JOB to list its checkpoints, or one of {', '.join(VERBS)}, followed by JOB and STEP")
    if not words[2].isdecimal():
        raise BadInput(f"STEP must be a whole number, not {words[2]!r}; `keepstep checkpoints {words[1]}` lists the steps")
    return words[0], words[1], int(words[2])


def _list(client: Client, job: str, as_json: bool) -> None:
    items = client.checkpoints(job)
    if as_json:
        show.items_as_json(items)
        return
    show.table(
        ["STEP", "SIZE", "COMMITTED", "STATE", "URL"],
        [[c["step"], show.size(c["bytes"]), show.when(c["committed_at"]), _state(c), c["url"]] for c in items],
    )


def _state(checkpoint: Checkpoint) -> str:
    return f"{_condition(checkpoint)}{', pinned' if checkpoint['pinned'] else ''}"


def _condition(checkpoint: Checkpoint) -> str:
    if checkpoint["problem"]:
        return f"damaged: {checkpoint['problem']}"
    read = "not verified yet" if checkpoint["verified_at"] is None else f"verified {show.when(checkpoint['verified_at'])}"
    if checkpoint["ruined"]:
        return f"{read}, ruined by NaN"
    return read if checkpoint["finite"] else f"{read}, with NaN or infinite metrics"


def _download(client: Client, job: str, step: int, output: Path | None, as_json: bool) -> None:
    if output == Path("-"):
        client.read_checkpoint(job, step, sys.stdout.buffer)
        return
    file = client.download_checkpoint(job, step, output)
    size = file.stat().st_size
    if as_json:
        show.as_json({"file": str(file), "bytes": size})
    else:
        show.remark(f"{file}: {show.size(size)}")
