"""Exports one part of a checkpoint.

The work happens on this machine, so the server needs no memory and no framework for it.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Protocol, TypedDict

from keepstep.client.errors import BadInput, ServerDown
from keepstep.snapshot.checkpoints.checkpoint import load
from keepstep.snapshot.checkpoints.export import make_scratch_folder, resolve_export_path
from keepstep.snapshot.checkpoints.local_reader import CheckpointWarning
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    from keepstep.schemas import Checkpoint, Job


class CheckpointClient(Protocol):
    """The methods of ``Client`` that an export needs."""

    def get(self, job: str) -> Job: ...

    def checkpoints(self, job: str) -> Sequence[Checkpoint]: ...

    def download_checkpoint(
        self, job: str, step: int | Literal["latest"], target: Path
    ) -> Path: ...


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


def export_job(
    client: CheckpointClient,
    job: str,
    step: int | Literal["latest"] | None,
    output: Path,
    options: ExportOptions,
) -> ExportResult:
    """Download a job's checkpoint next to ``output``, export from it, and delete it.

    Raises BadInput and the errors of the client.
    """
    # Check the output path first, so that a bad one fails before the long download.
    with _as_bad_input():
        target = resolve_export_path(output, options.part, options.format)
    # Use the id from here on, because a name may soon mean another job.
    job = client.get(job)["id"]
    notes = []
    if step is None or step == "latest":
        checkpoints = client.checkpoints(job)
        step = _find_newest_usable_step(checkpoints)
        if step is None:
            raise BadInput(
                f"job {job} has no checkpoint that is intact and free of NaN; "
                f"run `keepstep job checkpoints {job}` to list them"
            )
        newest_step = checkpoints[0]["step"]
        if step != newest_step:
            notes.append(f"step {newest_step} is damaged or ruined by NaN, so you get step {step}")
    with make_scratch_folder(target) as scratch:
        try:
            tar = client.download_checkpoint(job, step, scratch)
        except ServerDown as error:
            # The server breaks a download off at a damaged file, which looks like an outage.
            text = (
                f"{error.what}; if this happens again, check for damage with `keepstep "
                f"job checkpoints verify {job} {step}`"
            )
            raise ServerDown(text, error.nothing_listens) from error
        result = export_file(tar, output, options)
    return result | {"warnings": notes + result["warnings"]}


def _find_newest_usable_step(newest_first: Sequence[Checkpoint]) -> int | None:
    """Return the newest step whose checkpoint is intact and free of NaN, or None."""
    is_usable_by_step: dict[int, bool] = {}
    for checkpoint in newest_first:
        is_usable = not (checkpoint["problem"] or checkpoint["ruined"])
        # If a step has several checkpoints, only its newest counts.
        is_usable_by_step.setdefault(checkpoint["step"], is_usable)
    for step, is_usable in is_usable_by_step.items():
        if is_usable:
            return step
    return None


def export_file(checkpoint: Path, output: Path, options: ExportOptions) -> ExportResult:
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
