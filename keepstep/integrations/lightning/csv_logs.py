"""Gives Lightning's CSVLogger its rows back after a restart, up to the step that training resumes
from.

A new logger deletes the file in its folder before we know that step. So we keep a backup beside it.
"""

from __future__ import annotations

import csv
import io
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from fsspec.core import url_to_fs

from keepstep.integrations.trackers import is_restart
from keepstep.patches.trainers import CSV_HISTORY
from keepstep.state.arrays import isinstance_by_name

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch import Trainer
    from lightning.pytorch.loggers.csv_logs import ExperimentWriter

BACKUP_SUFFIX = ".before-restart"
_LOGGERS = ("lightning.pytorch.loggers.CSVLogger", "pytorch_lightning.loggers.CSVLogger")
_row_counts: WeakKeyDictionary[ExperimentWriter, int] = WeakKeyDictionary()
CsvRows = list[dict[str, str]]
LogPositions = list[tuple[str, int]]  # the path of each file, and its number of rows


def hook_csv_logger(module: ModuleType) -> None:
    CSV_HISTORY.wrap(module.ExperimentWriter, __init__=_create_writer, log_metrics=_count_row)


def read_log_positions(trainer: Trainer) -> LogPositions:
    """Flush the trainer's CSV files, and return where they end. Empty if that fails."""
    return (
        CSV_HISTORY.attempt(
            lambda: [_flush_and_locate(writer) for writer in _find_writers(trainer)]
        )
        or []
    )


def rewind_logs(trainer: Trainer, positions: LogPositions) -> None:
    """Fill the trainer's files with the rows up to ``positions``.

    These may name files in the folder of an earlier start.
    """
    for writer, (path, count) in zip(_find_writers(trainer), positions, strict=False):
        CSV_HISTORY.attempt(_rewind, writer, path, count)


def _create_writer(
    create: Callable[..., None], writer: ExperimentWriter, log_dir: str, *args: Any, **options: Any
) -> None:
    """Call the writer's original ``__init__``, ``create``, and start to count the writer's rows.

    ``__init__`` deletes an existing CSV file, so after a restart we back that file up first.
    """
    if is_restart():
        _back_up(os.path.join(log_dir, writer.NAME_METRICS_FILE))
    create(writer, log_dir, *args, **options)
    CSV_HISTORY.check(ExperimentWriter=writer)
    _row_counts[writer] = 0


def _count_row(
    log: Callable[..., None], writer: ExperimentWriter, *args: Any, **options: Any
) -> None:
    log(writer, *args, **options)
    if writer in _row_counts:
        _row_counts[writer] += 1


def _find_writers(trainer: Trainer) -> list[ExperimentWriter]:
    writers = [
        logger.experiment for logger in trainer.loggers if isinstance_by_name(logger, *_LOGGERS)
    ]
    return [writer for writer in writers if writer in _row_counts]  # only rank 0 has real ones


def _flush_and_locate(writer: ExperimentWriter) -> tuple[str, int]:
    """Write the pending rows. Return the file's absolute path or URL, and its number of rows."""
    if writer.metrics:
        writer.save()
    path = writer.metrics_file_path
    return path if "://" in path else os.path.abspath(path), _row_counts[writer]


def _rewind(writer: ExperimentWriter, source: str, count: int) -> None:
    """Replace the writer's file with the first ``count`` rows of the file ``source``."""
    rows = _read_history(source)[:count]
    if len(rows) < count:
        print(
            f"keepstep: {source} has lost {count - len(rows)} of its {count} rows. "
            "Keep it on a shared file system",
            file=sys.stderr,
            flush=True,
        )
    files, path = url_to_fs(writer.metrics_file_path)
    if files.isfile(path):
        files.rm_file(path)
    _row_counts[writer] = len(rows)
    # Hand the rows to the writer as pending ones. Without known keys, it writes a new header.
    writer.metrics = rows
    writer.metrics_keys = []
    writer.save()


def _back_up(url: str) -> None:
    """Write the rows of the CSV file at ``url`` to its backup, if it has any.

    The rows go to a temporary file first, so a crash cannot leave half a backup.
    """
    rows = _read_history(url)
    if not rows:
        return
    files, path = url_to_fs(url + BACKUP_SUFFIX)
    with files.open(f"{path}.new", "w", newline="") as file:
        table = csv.DictWriter(file, sorted({name for row in rows for name in row}))
        table.writeheader()
        table.writerows(rows)
    files.mv(f"{path}.new", path)


def _read_history(url: str) -> CsvRows:
    """Return the file's rows. The backup adds those that the last start had not yet put back."""
    rows = _read_rows(url)
    return rows + _read_rows(url + BACKUP_SUFFIX)[len(rows) :]


def _read_rows(url: str) -> CsvRows:
    """Return the rows of a CSV file, without empty cells and without a torn last line."""
    files, path = url_to_fs(url)
    if not files.isfile(path):
        return []
    with files.open(path, "r", newline="") as file:
        whole_lines = file.read().rpartition("\n")[0]
    return [
        {name: value for name, value in row.items() if name and value}
        for row in csv.DictReader(io.StringIO(whole_lines))
    ]
