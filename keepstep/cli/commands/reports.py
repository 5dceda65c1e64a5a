"""report: what a sweep or a study has found."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.client import FINAL, POLL_S, Client
from keepstep.client.errors import BadInput, ServerDown
from keepstep.common.formatting.units import format_amount

if TYPE_CHECKING:
    from keepstep.schemas import Bar, Job, Report

HtmlOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="Also write the report as one page with charts, which you can send on."
    ),
]
QUIET_S = 10.0  # between lines of progress
BAR_WIDTH = 24  # characters
SHOWN = 20  # members, when a sweep ends


def report(
    job: JobRef,
    html: HtmlOption = None,
    limit: Annotated[
        int, typer.Option(min=1, help="Show at most this many members of a sweep.")
    ] = 100,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show what a sweep or a study has found so far."""
    client = connect(state_dir)
    print_report(client, client.report(job, limit), html, as_json)


def print_report(client: Client, found: Report, html: Path | None, as_json: bool) -> None:
    """Print the report of a sweep or a study.

    In JSON, the fields of `data` are also at the top.
    """
    if as_json:
        show.print_json({**found["data"], **found})
    else:
        for table in found["tables"]:
            if table["columns"][-1] == "next step":  # sentences are too long for columns
                show.print_facts(
                    (name, f"{verdict}: {figure} {advice}")
                    for name, verdict, figure, advice in table["rows"]
                )
            else:
                show.print_table(
                    [column.upper() if column.islower() else column for column in table["columns"]],
                    table["rows"],
                )
            print()
        _print_bars(found.get("bars", []))  # a server of release 0.2 sends none
        cost = found["cost"]
        spent = (
            [
                (
                    "trials cost" if found["kind"] != "sweep" else "cost",
                    f"{format_amount(cost)} {found['currency']}",
                )
            ]
            if cost
            else []
        )
        show.print_facts(
            [
                (found["verdict"], found["message"]),
                *spent,
                *(("note", note) for note in found["notes"]),
            ]
        )
    if html is not None:
        try:
            show.print_remark(f"wrote {client.download_report(found['job_id'], html)}")
        except OSError as error:
            raise BadInput(
                f"--html: {html} cannot be written ({error.strerror}); "
                f"try `keepstep report {found['job_id']} --html FILE`"
            ) from error


def _print_bars(bars: list[Bar]) -> None:
    if bars:
        rows = [
            (bar["name"], "#" * max(1, round(BAR_WIDTH * bar["share"])), bar["total"])
            for bar in bars
        ]
        show.print_table(["JOB", "FULL RUN", "TOTAL COST"], rows)
        print()


def follow_progress(client: Client, job: Job, until: Callable[[], bool] = lambda: False) -> Job:
    """Print the progress of a set until it ends, and return it. Waits for a server that is away."""
    said = ""
    quiet_until = 0.0
    while job["state"] not in FINAL and not until():
        if job["message"] != said and time.monotonic() >= quiet_until:
            quiet_until = time.monotonic() + QUIET_S * (job["state"] != "PENDING")
            show.print_remark(f"{job['id']} {job['state']}: {(said := job['message'])}")
        time.sleep(POLL_S)
        try:
            job = client.get(job["id"])
        except ServerDown as error:
            time.sleep(error.after_s)
    return job


def follow_experiment(client: Client, job: Job, as_json: bool) -> Job:
    """Follow a sweep, then print its report."""
    try:
        job = follow_progress(client, job)
    except KeyboardInterrupt:
        show.print_remark(
            f"\nstopped following; the {job['kind']} keeps running. "
            f"`keepstep report {job['id']}` shows its results"
        )
        raise typer.Exit(show.INTERRUPTED) from None
    print_report(client, client.report(job["id"], SHOWN), None, as_json)
    show.print_closing_remarks(job)
    return job
