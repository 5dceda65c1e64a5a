"""The commands for what a job has written: `files`, `download` and `checkpoints`."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.cli.show import raw_stream
from keepstep.client.client import CheckpointStep, Client
from keepstep.client.errors import BadInput
from keepstep.common.formatting import format_bytes, format_quantity
from keepstep.common.validation import JOB

if TYPE_CHECKING:
    from keepstep.schemas import Checkpoint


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
    KEEPSTEP_CHECKPOINT_DIR. earlier-start/ has what KeepStep has set aside before a restart.
    """
    items = connect(state_dir, job=job).files(job, path.rstrip("/"))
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

    client = connect(state_dir, job=job)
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


VERBS = ("verify", "pin", "unpin", "download")


def checkpoints(
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="[save|verify|pin|unpin|download|export] JOB [STEP]",
            help="JOB alone lists its checkpoints.",
        ),
    ],
    output: Annotated[
        str | None,
        typer.Option(
            "-o",
            "--output",
            metavar="PATH",
            help=(
                "File or folder to write. For a download, `-` is stdout, "
                "and the default is JOB-step-STEP.tar."
            ),
        ),
    ] = None,
    part: Annotated[
        str, typer.Option(help="The part to export, by its name in `run.restore`.")
    ] = "model",
    format: Annotated[
        str,
        typer.Option(
            metavar="safetensors|pretrained|peft|dcp",
            help=(
                "Format of the export: one file, a folder for from_pretrained, a LoRA adapter, "
                "or a folder for torch.distributed.checkpoint."
            ),
        ),
    ] = "safetensors",
    stage: Annotated[
        int | None,
        typer.Option(
            help="The stage to export, from 1. Default: the one that saved the checkpoint."
        ),
    ] = None,
    rank: Annotated[
        int | None, typer.Option(help="Export the values that are not sharded only from this rank.")
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """List, save, verify, pin, unpin, download or export checkpoints.

    STEP is a number, or `latest` for the newest intact checkpoint.

    `save` lets a running job write a checkpoint now, and waits until it is stored.

    A pinned checkpoint is kept until you unpin it. `verify` exits with code 0 if the checkpoint is
    intact, and 1 if it is damaged.

    `export` writes one part under its own names, with shards joined. Without STEP, it takes the
    newest intact checkpoint. Instead of JOB, it also accepts a downloaded tar or a checkpoint's
    folder.
    """
    if words[0] == "export" and len(words) > 1:
        _export(words[1:], output, part, format, stage, rank, as_json, state_dir)
        return
    # These options are only for an export, so here they must have their defaults.
    if (part, format, stage, rank) != ("model", "safetensors", None, None):
        raise BadInput(
            "--part, --format, --stage and --rank work only with "
            "`keepstep job checkpoints export JOB`"
        )
    if len(words) == 1:
        _print_checkpoints(connect(state_dir, job=words[0]), words[0], as_json)
        return
    if words[0] == "save" and len(words) == 2:
        saved = connect(state_dir, job=words[1]).save_checkpoint(words[1])
        show.print_result(saved, f"step {saved['step']} is saved in {saved['url']}", as_json)
        return
    verb, job, step = _parse_arguments(words)
    client = connect(state_dir, job=job)
    if verb == "download":
        _download(client, job, step, output, as_json)
        return
    requests_by_verb = {
        "verify": client.verify_checkpoint,
        "pin": client.pin_checkpoint,
        "unpin": client.unpin_checkpoint,
    }
    checkpoint = requests_by_verb[verb](job, step)
    show.print_result(
        checkpoint, f"step {checkpoint['step']}: {_describe_state(checkpoint)}", as_json
    )
    if verb == "verify" and checkpoint["problem"]:
        raise typer.Exit(1)


def _parse_arguments(words: list[str]) -> tuple[str, str, CheckpointStep]:
    """Parse the words VERB JOB STEP. Raises BadInput."""
    if len(words) != 3 or words[0] not in VERBS:
        raise BadInput(
            f"write JOB to list its checkpoints, or one of {', '.join(VERBS)}, "
            "followed by JOB and STEP, or save JOB, or export JOB [STEP]"
        )
    verb, job, step = words
    return verb, job, parse_step(job, step)


def parse_step(job: str, word: str) -> CheckpointStep:
    """Read a checkpoint's step from the command line. Raises BadInput."""
    if word == "latest":
        return "latest"
    if not word.isdecimal():
        raise BadInput(
            f"STEP must be a whole number or `latest`, not {word!r}; "
            f"`keepstep job checkpoints {job}` lists the steps"
        )
    return int(word)


def _print_checkpoints(client: Client, job: str, as_json: bool) -> None:
    items = client.checkpoints(job)
    if as_json:
        show.print_json_items(items)
        return
    show.print_table(
        ["STEP", "SIZE", "COMMITTED", "STATE", "URL"],
        [
            [
                checkpoint["step"],
                format_bytes(checkpoint["bytes"]),
                show.format_time(checkpoint["committed_at"]),
                _describe_state(checkpoint),
                checkpoint["url"],
            ]
            for checkpoint in items
        ],
    )


def _describe_state(checkpoint: Checkpoint) -> str:
    return f"{_describe_condition(checkpoint)}{', pinned' if checkpoint['pinned'] else ''}"


def _describe_condition(checkpoint: Checkpoint) -> str:
    if checkpoint["problem"]:
        return f"damaged: {checkpoint['problem']}"
    verification = (
        "not verified yet"
        if checkpoint["verified_at"] is None
        else f"verified {show.format_time(checkpoint['verified_at'])}"
    )
    if checkpoint["ruined"]:
        return f"{verification}, ruined by NaN or rolled back"
    return verification if checkpoint["finite"] else f"{verification}, with NaN or infinite metrics"


def _download(
    client: Client, job: str, step: CheckpointStep, output: str | None, as_json: bool
) -> None:
    """Download a checkpoint as a tar file. An ``output`` of "-" means stdout."""
    if step == "latest":
        newest_first = client.checkpoints(job)
        if newest_first and newest_first[0]["ruined"]:
            show.print_remark(
                f"step {newest_first[0]['step']} is ruined by NaN or rolled back, "
                "so `latest` skips it. To get it anyway, name its step"
            )
    if output == "-":
        client.read_checkpoint(job, step, sys.stdout.buffer)
        return
    file = client.download_checkpoint(job, step, output)
    size = file.stat().st_size
    if as_json:
        show.print_json({"file": str(file), "bytes": size})
    else:
        show.print_remark(f"{file}: {format_bytes(size)}")


def _export(
    words: list[str],
    output: str | None,
    part: str,
    format: str,
    stage: int | None,
    rank: int | None,
    as_json: bool,
    state_dir: Path | None,
) -> None:
    """Export one part of a checkpoint. ``words``: JOB [STEP], or a tar file or a folder."""
    from keepstep.client.checkpoint_export import export_file
    from keepstep.snapshot.checkpoint_format import MANIFEST
    from keepstep.snapshot.checkpoints.export_formats import ExportOptions

    if len(words) > 2 or not output or output == "-":
        raise BadInput(
            "write `keepstep job checkpoints export JOB [STEP] -o PATH`, "
            "where PATH is a file or a folder"
        )
    source = words[0]
    # The source is a local checkpoint or a job. A text in the form of a job's id always means the
    # job, because a job could plant a folder with its own id in a shared place such as /tmp.
    is_job = len(words) > 1 or re.fullmatch(JOB, source)
    if not is_job and (source.endswith(".tar") or os.path.isfile(os.path.join(source, MANIFEST))):
        result = export_file(Path(source), output, ExportOptions(part, format, stage, rank))
    else:
        client = connect(state_dir, job=source)
        step = parse_step(source, words[1]) if len(words) > 1 else None
        result = client.export_checkpoint(
            source, output, step, part=part, format=format, stage=stage, rank=rank
        )
    if as_json:
        show.print_json(result)
        return
    for warning in result["warnings"]:
        show.print_remark(f"warning: {warning}")
    # A job may run several trainings in a row, which are its stages.
    stage_note = f", stage {result['stage']} of {result['stages']}" if result["stages"] > 1 else ""
    show.print_remark(
        f"{result['path']}: {part} of step {result['step']}{stage_note}, "
        f"{format_bytes(result['bytes'])}"
    )
