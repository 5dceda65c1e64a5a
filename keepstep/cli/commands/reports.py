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
FINAL_REPORT_MEMBERS = 20  # how many members to show when a followed sweep ends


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


def print_report(client: Client, findings: Report, html: Path | None, as_json: bool) -> None:
    """Print the report of a sweep or a study, and download it to the file ``html`` if given.

    In JSON, the fields of `data` are also at the top.
    """
    if as_json:
        show.print_json({**findings["data"], **findings})
    else:
        _print_tables(findings)
        _print_bars(findings["bars"])
        _print_conclusion(findings)
    if html is not None:
        try:
            show.print_remark(f"wrote {client.download_report(findings['job_id'], html)}")
        except OSError as error:
            raise BadInput(
                f"--html: {html} cannot be written ({error.strerror}); "
                f"try `keepstep report {findings['job_id']} --html FILE`"
            ) from error


def _print_tables(findings: Report) -> None:
    for table in findings["tables"]:
        # A checklist has sentences of advice, which are too long for columns.
        if table["columns"][-1] == "next step":
            show.print_facts(
                (name, f"{verdict}: {figure} {advice}")
                for name, verdict, figure, advice in table["rows"]
            )
        else:
            # Headings are in capitals. One that has a capital letter already keeps its spelling.
            headings = [
                column.upper() if column.islower() else column for column in table["columns"]
            ]
            show.print_table(headings, table["rows"])
        print()


def _print_conclusion(findings: Report) -> None:
    """Print the report's verdict, its cost and its notes."""
    facts: list[tuple[str, str]] = [(findings["verdict"], findings["message"])]
    if findings["cost"]:
        label = "cost" if findings["kind"] == "sweep" else "trials cost"
        facts.append((label, f"{format_amount(findings['cost'])} {findings['currency']}"))
    facts += [("note", note) for note in findings["notes"]]
    show.print_facts(facts)


def _print_bars(bars: list[Bar]) -> None:
    if bars:
        rows = [
            (bar["name"], "#" * max(1, round(BAR_WIDTH * bar["share"])), bar["total"])
            for bar in bars
        ]
        show.print_table(["JOB", "FULL RUN", "TOTAL COST"], rows)
        print()


def follow_progress(client: Client, job: Job, until: Callable[[], bool] = lambda: False) -> Job:
    """Print the progress of a sweep or a study until it ends, or ``until`` returns True.

    Return its newest state. A changed message is printed at most every ``QUIET_S``. If the server
    is down, keep waiting.
    """
    printed_message = ""
    quiet_until = 0.0
    while job["state"] not in FINAL and not until():
        if job["message"] != printed_message and time.monotonic() >= quiet_until:
            # Don't pause while the job is queued, so that its start shows at once.
            pause_s = 0.0 if job["state"] == "PENDING" else QUIET_S
            quiet_until = time.monotonic() + pause_s
            printed_message = job["message"]
            show.print_remark(f"{job['id']} {job['state']}: {printed_message}")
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
    print_report(client, client.report(job["id"], FINAL_REPORT_MEMBERS), html=None, as_json=as_json)
    show.print_closing_remarks(job)
    return job
