"""Exports one part of a checkpoint.

The work happens on this machine, so the server needs no memory and no framework for it.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict

from keepstep.client.errors import BadInput
from keepstep.snapshot.checkpoints.checkpoint import load, make_scratch_folder, resolve_export_path
from keepstep.snapshot.checkpoints.local_reader import CheckpointWarning
from keepstep.state.tree import StateError


@dataclass(frozen=True)
class ExportOptions:
    """What to export, and how. See ``keepstep.load`` and ``Checkpoint.export``."""

    part: str
    format: str
    stage: int | None
    rank: int | None


class ExportResult(TypedDict):
    """The result of an export. ``stage`` is one of ``stages``."""

    path: str
    bytes: int
    step: int
    stage: int
    stages: int
    warnings: list[str]


def export_download(
    download: Callable[[Path], Path], output: Path | str, options: ExportOptions
) -> ExportResult:
    """Download a checkpoint next to ``output``, export from it, and delete it.

    ``download`` takes a folder and returns the tar in it. Raises BadInput, OSError.
    """
    # Check the output path first, so that a bad one fails before the long download.
    with _as_bad_input():
        target = resolve_export_path(output, options.part, options.format)
    with make_scratch_folder(target) as scratch:
        return export_file(download(scratch), output, options)


def export_file(checkpoint: Path, output: Path | str, options: ExportOptions) -> ExportResult:
    """Export from a tar or a folder. Raises BadInput, OSError."""
    with _as_bad_input(), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", CheckpointWarning)
        loaded = load(checkpoint, stage=options.stage, rank=options.rank)
        path = loaded.export(output, options.part, options.format)
    written_files = path.iterdir() if path.is_dir() else [path]
    size = sum(file.stat().st_size for file in written_files)
    notes = [str(warning.message) for warning in caught if warning.category is CheckpointWarning]
    return ExportResult(
        path=str(path),
        bytes=size,
        step=loaded.step,
        stage=loaded.stage,
        stages=loaded.stages,
        warnings=notes,
    )


@contextmanager
def _as_bad_input() -> Iterator[None]:
    try:
        yield
    except StateError as error:
        raise BadInput(str(error)) from error
