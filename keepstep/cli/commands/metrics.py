"""metrics: show the history of a job's metrics, or export it as CSV or for TensorBoard."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.client.client import Client
from keepstep.client.errors import BadInput

if TYPE_CHECKING:
    from keepstep.schemas import Metric

BARS = "▁▂▃▄▅▆▇█"
TREND_POINTS = 32
EVENTS_SUFFIX = ".keepstep"


def metrics(
    job: JobRef,
    name: Annotated[
        list[str] | None, typer.Option(help="Only this metric. You can repeat this option.")
    ] = None,
    from_step: Annotated[int, typer.Option(help="Leave out earlier steps.")] = 0,
    points: Annotated[
        int | None,
        typer.Option(help="Merge steps into at most this many points per metric, 1 to 10000."),
    ] = None,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print every value as CSV.")] = False,
    tensorboard: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="Write every value to FOLDER/JOB-ID for TensorBoard."),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show or export the history of a job's metrics.

    These are the values that rank 0 passed to run.step. Steps that were repeated after a failure
    appear once.
    """
    if as_csv and (as_json or tensorboard):
        raise BadInput("cannot be combined with --json or --tensorboard; choose one", field="--csv")
    client = connect(state_dir, job=job)
    names = name or ()
    job_id = client.get(job)["id"]
    if names:
        _require_metrics(client, job_id, names)
    if as_csv or tensorboard:
        # An export has every stored value, unless --points asks to merge steps.
        values = (
            client.metric_values(job_id, names, from_step)
            if points is None
            else client.metrics(job_id, names, from_step, points)
        )
        if tensorboard:
            _export_to_tensorboard(values, tensorboard / Path(job_id).name, as_json)
        else:
            _print_csv(values)
    elif as_json:
        show.print_json_items(client.metrics(job_id, names, from_step, points))
    else:
        trend_points = TREND_POINTS if points is None else points
        _print_table(client, job_id, client.metrics(job_id, names, from_step, trend_points))


def _require_metrics(client: Client, job_id: str, names: Sequence[str]) -> None:
    """Raise BadInput if the job has metrics, but lacks one of ``names``."""
    job_names = [metric["name"] for metric in client.metrics(job_id, points=1)]
    unknown_names = sorted(set(names) - set(job_names))
    if job_names and unknown_names:
        raise BadInput(
            f"the job has no metric {unknown_names[0]!r}; "
            f"it has {', '.join(map(repr, job_names[:20]))}",
            field="--name",
        )


def _print_table(client: Client, job_id: str, curves: Sequence[Metric]) -> None:
    """Print each metric's last, lowest and highest value, and its trend."""
    if not curves:
        show.print_remark("No metrics found. A script reports them with run.step(loss=...).")
        return
    last_values = _fetch_last_values(client, job_id, curves)
    rows = []
    for metric in curves:
        # A point sums up one or more steps as (step, time, mean, lowest, highest). None stands for
        # NaN or infinity.
        steps, _, means, lows, highs = zip(*metric["points"], strict=True)
        finite = [value for value in lows + highs if value is not None]
        figures = (
            last_values.get((metric["name"], steps[-1]), means[-1]),
            min(finite, default=None),
            max(finite, default=None),
        )
        rows.append(
            [
                show.escape_line(metric["name"]),
                steps[-1],
                *(f"{_none_to_nan(value):.6g}" for value in figures),
                _draw_sparkline(means),
            ]
        )
    show.print_table(["METRIC", "STEP", "LAST", "MIN", "MAX", "TREND"], rows, cut=["METRIC"])


def _fetch_last_values(
    client: Client, job_id: str, curves: Sequence[Metric]
) -> dict[tuple[str, int], float | None]:
    """Return the exact values at the curves' last steps, by (name, step).

    The last point of a curve may be a mean of several steps, so this asks for its step alone.
    """
    last_points = [metric["points"][-1] for metric in curves]
    values = {}
    for step in {step for step, *_ in last_points}:
        for metric in client.metrics(job_id, from_step=step, to_step=step):
            _, _, value, _, _ = metric["points"][0]
            values[metric["name"], step] = value
    return values


def _draw_sparkline(values: Sequence[float | None]) -> str:
    """Draw each value as a bar character. None, which means NaN or infinite, becomes "!"."""
    finite = [value for value in values if value is not None] or [0.0]
    low = min(finite)
    span = max(finite) - min(finite) or 1.0
    return "".join(
        "!" if value is None else BARS[round((value - low) / span * (len(BARS) - 1))]
        for value in values
    )


def _print_csv(curves: Iterable[Metric]) -> None:
    rows = (
        [metric["name"], step, at, *map(_none_to_nan, values)]
        for metric in curves
        for step, at, *values in metric["points"]
    )
    show.print_csv(["name", "step", "time", "value", "min", "max"], rows)


def _export_to_tensorboard(curves: Iterable[Metric], folder: Path, as_json: bool) -> None:
    """Write an event file. It replaces earlier exports, so that no step appears twice."""
    earlier_files = set(folder.glob(f"events.out.tfevents.*{EVENTS_SUFFIX}"))
    try:
        count = _write_events(curves, folder)
    except BaseException:  # remove the unfinished file, and keep the earlier exports
        for file in set(folder.glob(f"events.out.tfevents.*{EVENTS_SUFFIX}")) - earlier_files:
            file.unlink()
        raise
    for file in earlier_files:
        file.unlink()
    if as_json:
        show.print_json({"folder": str(folder), "values": count})
    else:
        show.print_remark(
            f"Wrote {count} values to {folder}. "
            f"To see them, run: tensorboard --logdir {folder.parent}"
        )


def _write_events(curves: Iterable[Metric], folder: Path) -> int:
    """Write the curves to a new TensorBoard event file, and return the number of values."""
    try:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.event_file_writer import EventFileWriter
    except ImportError as error:
        raise BadInput(
            f"cannot load TensorBoard ({error}); install keepstep[tensorboard]",
            field="--tensorboard",
        ) from error
    count = 0
    folder.mkdir(parents=True, exist_ok=True)
    with closing(
        EventFileWriter(str(folder), max_queue_size=10_000, filename_suffix=EVENTS_SUFFIX)
    ) as writer:
        for metric in curves:
            count += len(metric["points"])
            for step, at, value, _, _ in metric["points"]:
                summary = {"value": [{"tag": metric["name"], "simple_value": _none_to_nan(value)}]}
                writer.add_event(
                    Event(step=step, wall_time=show.parse_time(at).timestamp(), summary=summary)
                )
    return count


def _none_to_nan(value: float | None) -> float:
    return math.nan if value is None else value
