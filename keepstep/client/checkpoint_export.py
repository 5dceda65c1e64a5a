"""Exports one part of a checkpoint to this machine: from the server, or from a local file."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any, TypedDict, cast

from keepstep.client.errors import ApiError, BadInput
from keepstep.snapshot.checkpoints.checkpoint import load
from keepstep.snapshot.checkpoints.export_formats import ExportFile, ExportOptions, collect_warnings
from keepstep.snapshot.checkpoints.export_target import (
    make_scratch_folder,
    resolve_export_path,
    write_export,
)
from keepstep.state.tree import StateError

CHUNK = 1 << 20


class ExportResult(TypedDict):
    """The result of an export. ``stage`` is one of ``stages``."""

    path: str
    bytes: int
    step: int
    stage: int
    stages: int
    warnings: list[str]


def unpack_export(
    body: Generator[bytes], output: Path | str, options: ExportOptions
) -> ExportResult:
    """Write the files of the server's tar as they arrive. Raises BadInput, OSError."""
    with _as_bad_input(), closing(body):
        target = resolve_export_path(output, options.part, options.format)
        files = _read_tar(body)
        summary = json.loads(b"".join(next(files).chunks))
        write_export(files, target, options.format)
    return _describe_result(target, **summary)


def _read_tar(body: Iterator[bytes]) -> Iterator[ExportFile]:
    source = cast(IO[bytes], SimpleNamespace(read=lambda _: next(body, b"")))
    with tarfile.open(fileobj=source, mode="r|") as tar:
        for member in tar:
            content = cast(IO[bytes], tar.extractfile(member))
            chunks = iter(partial(content.read, CHUNK), b"")
            yield ExportFile(Path(member.name).name, member.size, chunks)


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
    with _as_bad_input(), collect_warnings() as warnings:
        loaded = load(checkpoint, stage=options.stage, rank=options.rank)
        path = loaded.export(output, options.part, options.format)
    return _describe_result(
        path, step=loaded.step, stage=loaded.stage, stages=loaded.stages, warnings=warnings
    )


def _describe_result(path: Path, **summary: Any) -> ExportResult:
    size = sum(file.stat().st_size for file in (path.iterdir() if path.is_dir() else [path]))
    return cast(ExportResult, {"path": str(path), "bytes": size, **summary})


@contextmanager
def _as_bad_input() -> Iterator[None]:
    try:
        yield
    except StateError as error:
        raise BadInput(str(error)) from error
    except ApiError as error:
        if error.code != "export_not_possible":
            raise
        raise BadInput(error.problem["detail"]) from error
