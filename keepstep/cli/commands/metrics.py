"""metrics: show the history of a job's metrics, or export it as CSV or for TensorBoard."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.cli.output import show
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
        raise BadInput("--csv: cannot be combined with --json or --tensorboard; choose one")
    client = connect(state_dir)
    names = name or ()
    job_id = client.get(job)["id"]
    known = [metric["name"] for metric in client.metrics(job_id, points=1)] if names else []
    if known and (unknown := sorted(set(names) - set(known))):
        raise BadInput(
            f"--name: the job has no metric {unknown[0]!r}; "
            f"it has {', '.join(map(repr, known[:20]))}"
        )
    if as_csv or tensorboard:
        values = (
            client.metric_values(job_id, names, from_step)
            if points is None
            else client.metrics(job_id, names, from_step, points)
        )
        if tensorboard:
            _export(values, tensorboard / Path(job_id).name, as_json)
        else:
            _print_csv(values)
    elif as_json:
        show.print_json_items(client.metrics(job_id, names, from_step, points))
    else:
        _print_table(
            client,
            job_id,
            client.metrics(job_id, names, from_step, TREND_POINTS if points is None else points),
        )


def _print_table(client: Client, job_id: str, found: Sequence[Metric]) -> None:
    if not found:
        show.print_remark("No metrics found. A script reports them with run.step(loss=...).")
        return
    last = {  # the last point of a curve may be a mean, so ask for its step alone
        (metric["name"], step): metric["points"][0][2]
        for step in {metric["points"][-1][0] for metric in found}
        for metric in client.metrics(job_id, from_step=step, to_step=step)
    }
    rows = []
    for metric in found:
        steps, _, means, lows, highs = zip(*metric["points"], strict=True)
        finite = [value for value in lows + highs if value is not None]
        figures = (
            last.get((metric["name"], steps[-1]), means[-1]),
            min(finite, default=None),
            max(finite, default=None),
        )
        rows.append(
            [
                show.escape_line(metric["name"]),
                steps[-1],
                *(f"{_number(value):.6g}" for value in figures),
                _draw_sparkline(means),
            ]
        )
    show.print_table(["METRIC", "STEP", "LAST", "MIN", "MAX", "TREND"], rows, cut=["METRIC"])


def _draw_sparkline(values: Sequence[float | None]) -> str:
    finite = [value for value in values if value is not None] or [0.0]
    low = min(finite)
    span = max(finite) - min(finite) or 1.0
    return "".join(
        "!" if value is None else BARS[round((value - low) / span * (len(BARS) - 1))]
        for value in values
    )


def _print_csv(found: Iterable[Metric]) -> None:
    rows = (
        [metric["name"], step, at, *map(_number, values)]
        for metric in found
        for step, at, *values in metric["points"]
    )
    show.print_csv(["name", "step", "time", "value", "min", "max"], rows)


def _export(found: Iterable[Metric], folder: Path, as_json: bool) -> None:
    """Write an event file. It replaces earlier exports, so that no step appears twice."""
    earlier = set(folder.glob(f"events.out.tfevents.*{EVENTS_SUFFIX}"))
    try:
        count = _write_events(found, folder)
    except BaseException:
        for file in set(folder.glob(f"events.out.tfevents.*{EVENTS_SUFFIX}")) - earlier:
            file.unlink()
        raise
    for file in earlier:
        file.unlink()
    if as_json:
        show.print_json({"folder": str(folder), "values": count})
    else:
        show.print_remark(
            f"Wrote {count} values to {folder}. "
            f"To see them, run: tensorboard --logdir {folder.parent}"
        )


def _write_events(found: Iterable[Metric], folder: Path) -> int:
    try:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.event_file_writer import EventFileWriter
    except ImportError as error:
        raise BadInput(
            f"--tensorboard: cannot load TensorBoard ({error}); install keepstep[tensorboard]"
        ) from error
    count = 0
    folder.mkdir(parents=True, exist_ok=True)
    with closing(
        EventFileWriter(str(folder), max_queue_size=10_000, filename_suffix=EVENTS_SUFFIX)
    ) as writer:
        for metric in found:
            count += len(metric["points"])
            for step, at, value, _, _ in metric["points"]:
                summary = {"value": [{"tag": metric["name"], "simple_value": _number(value)}]}
                writer.add_event(
                    Event(step=step, wall_time=show.parse_time(at).timestamp(), summary=summary)
                )
    return count


def _number(value: float | None) -> float:
    return math.nan if value is None else value
