"""Commands that answer what jobs cost, what was wasted, and what to change."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer

from keepstep.cli.commands.options import AsJson, JobRef, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.errors import BadInput
from keepstep.common.formatting.ledger_buckets import BUCKETS, FAILURES, OVERHEAD, TIMED, ShareBasis
from keepstep.common.formatting.units import format_amount, format_duration, format_percent

if TYPE_CHECKING:
    from keepstep.schemas import Idle, Ledger, Totals, UsageGroup, UsageReport

ROWS = 50
CSV_FIELDS = (
    "key",
    "name",
    "cost",
    "cost_of_failures",
    "currency",
    "gpu_hours",
    "cpu_hours",
    "steps",
    "goodput",
    "held_seconds",
)


def ledger(job: JobRef, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Show what a job cost, what was wasted, and what to change."""
    with connect(state_dir) as client:
        found = client.ledger(job)
    if as_json:
        show.print_json(found)
    elif not found["held_seconds"]:
        show.print_facts([("cost", "nothing: the job has not held any nodes"), _waits(found)])
    else:
        show.print_facts([*_summary(found), *_job_facts(found)])
        unit = _choose_unit(found)
        _print_buckets(found, unit)
        if len(found["attempts"]) > 1:
            print()
            rows = [
                (
                    a["attempt"],
                    a["outcome"],
                    format_duration(a["held_seconds"]),
                    a["steps"],
                    *_cells(a, unit),
                )
                for a in found["attempts"]
            ]
            show.print_table(["ATTEMPT", "OUTCOME", "TIME", "STEPS", *_columns(unit)], rows)


def usage(
    job: Annotated[
        str | None, typer.Argument(metavar="[JOB]", help="Job id or name. Default: all jobs.")
    ] = None,
    group_by: Annotated[
        str,
        typer.Option(help="`job`, `project`, `user`, `day` or `label:NAME`, such as `label:team`."),
    ] = "job",
    since: Annotated[
        str | None,
        typer.Option("--from", help="First day or full hour in UTC, such as 2026-03-01."),
    ] = None,
    until: Annotated[
        str | None, typer.Option("--to", help="First day or full hour that no longer counts.")
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(
            min=1, help=f"Rows to show: {ROWS} by default, all with --csv. Totals cover all."
        ),
    ] = None,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print the rows as CSV.")] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show what one job or all jobs cost, and what was wasted.

    Without JOB, it sums up by job, project, user, day or label, and says how many GPUs sat idle.
    That includes deleted jobs.
    """
    if job is not None:
        if group_by != "job" or since or until or limit or as_csv:
            raise BadInput(
                "--group-by, --from, --to, --limit and --csv work only for all jobs; "
                "leave them out, or leave out JOB"
            )
        ledger(job, as_json, state_dir)
        return
    if as_csv and as_json:
        raise BadInput("--csv: cannot be combined with --json; choose one")
    limit = limit or (sys.maxsize if as_csv else ROWS)
    with connect(state_dir) as client:
        report = client.usage(group_by, since, until, limit)
    if as_json:
        show.print_json(report)
    elif as_csv:
        write_csv(report["items"])
    elif not report["items"]:
        show.print_line("No job held any nodes in this time.")
        facts = [*_idle_facts(report)]
        if facts:
            show.print_facts(facts)
    else:
        show.print_facts(
            [
                ("time", f"from {since or 'the first job'} until {until or 'now'}"),
                *_summary(report["total"]),
                *_idle_facts(report),
            ]
        )
        print()
        _print_groups(report["items"], group_by, _choose_unit(report["total"]))
        if report["next_cursor"] is not None:
            show.print_remark(f"only the first {limit} rows are shown; raise --limit to see more")
        _print_buckets(report["total"], _choose_unit(report["total"]))
    if (
        group_by == "day"
        and not (as_json or as_csv)
        and (idle := report.get("idle"))
        and idle["capacity_gpu_hours"]
    ):
        print()
        rows = [
            (
                day["day"],
                _idle_text(day, report["total"]["currency"]),
                format_duration(day["recorded_seconds"]),
            )
            for day in idle["days"]
        ]
        show.print_table(["DAY", "IDLE GPUS", "RECORDED"], rows)


def _idle_facts(report: UsageReport) -> Iterator[tuple[str, str]]:
    idle = report.get("idle")  # older servers do not send it
    if idle and not idle["recorded_seconds"] and report["total"]["gpu_hours"]:
        yield "idle GPUs", "unknown, because the server has no record of the nodes for this time"
    elif idle and idle["capacity_gpu_hours"]:
        gaps = idle["unknown_seconds"] > 0.01 * idle["recorded_seconds"]
        unknown = (
            f"; unknown for {format_duration(idle['unknown_seconds'])} without a record"
            if gaps
            else ""
        )
        yield "idle GPUs", _idle_text(idle, report["total"]["currency"]) + unknown


def _idle_text(idle: Idle, currency: str | None) -> str:
    if idle["share"] is None:
        return "no GPUs"
    cost = (
        ""
        if idle["cost"] is None
        else (
            f"{'at least ' * bool(idle['missing_prices'])}{format_amount(idle['cost'])} "
            f"{currency} for "
        )
    )
    return (
        f"{cost}{format_amount(idle['gpu_hours'])} GPU hours ({_format_percent(idle['share'])} of "
        "the cluster)"
    )


def _print_groups(groups: Sequence[UsageGroup], group_by: str, unit: str) -> None:
    rows = []
    no_key = "(unknown)" if group_by == "user" else "(no label)"
    for group in groups:
        names = (group["key"], group["name"]) if group_by == "job" else (group["key"] or no_key,)
        waste = group["largest_waste"]
        rows.append(
            (*names, *_cells(group, unit), waste and BUCKETS.get(waste["kind"], waste["kind"]))
        )
    keys = ["JOB ID", "NAME"] if group_by == "job" else [group_by.removeprefix("label:").upper()]
    show.print_listing(
        [*keys, *_columns(unit), "LARGEST WASTE"],
        rows,
        ("GOODPUT", "LOST TO FAILURES", "LARGEST WASTE", "JOB ID"),
    )


def summarize_totals(totals: Totals) -> str:
    """Return cost and goodput in one line; empty if no nodes were held."""
    goodput = _format_percent(totals["goodput"])
    return (
        dict(_summary(totals))["cost"] + (f"; goodput {goodput}" if goodput else "")
        if totals["held_seconds"]
        else ""
    )


def write_csv(groups: Sequence[UsageGroup], file: TextIO | None = None) -> None:
    """Write one row per group, by default to stdout."""
    show.print_csv(
        [*CSV_FIELDS, *(f"{name}_seconds" for name in TIMED), "missing_prices"],
        map(_csv_row, groups),
        file,
    )


def _csv_row(group: Mapping[str, Any]) -> list[Any]:
    return [
        *(group[name] for name in CSV_FIELDS),
        *(group["buckets"][name] for name in TIMED),
        "; ".join(group["missing_prices"]),
    ]


def _summary(totals: Totals) -> Iterator[tuple[str, str]]:
    unit = _choose_unit(totals)
    waste = totals["largest_waste"]
    amounts = _amounts(totals, unit)
    whole = sum(amounts.values())
    hours = " and ".join(
        f"{format_amount(n)} {kind} hours"
        for kind, n in (("GPU", totals["gpu_hours"]), ("CPU", totals["cpu_hours"]))
        if n
    )
    yield (
        "cost",
        hours
        if totals["cost"] is None
        else f"{_lower_bound_prefix(totals)}{format_amount(whole)} {unit} for {hours}",
    )
    if totals["missing_prices"]:
        lacking = (
            f"missing: {', '.join(totals['missing_prices'])}"
            if totals["currency"]
            else "none set, so costs are in hours"
        )
        yield "prices", f"{lacking}. An admin can add [[prices]] to the server's config.toml."
    basis = _basis(totals)
    goodput = _format_percent(totals["goodput"])
    yield (
        "goodput",
        f"{goodput} of the {basis.name} went into new steps"
        if goodput
        else "unknown, because no steps were reported",
    )
    for name, buckets in (("lost to failures", FAILURES), ("other overhead", OVERHEAD)):
        amount = sum(amounts.get(bucket, 0.0) for bucket in buckets)
        share = basis.share(buckets)
        yield (
            name,
            f"{format_amount(amount)} {unit} ({_format_percent(share)})"
            if amount or share
            else "nothing",
        )
    yield "largest waste", waste["message"] if waste else "nothing notable"
    if waste and waste["next_step"]:
        yield "what to change", waste["next_step"]


def _job_facts(found: Ledger) -> Iterator[tuple[str, str]]:
    verdict = found["verdict"]
    waste = found["largest_waste"]
    advised = waste is not None and waste["next_step"] == verdict["next_step"]
    yield (
        "speed of steps",
        verdict["message"] if advised else f"{verdict['message']} {verdict['next_step']}".rstrip(),
    )
    steps = found["steps"]
    if steps:
        unit = _choose_unit(found)
        yield (
            "steps",
            (
                f"{steps:,}, at "
                f"{format_amount(1000 * sum(_amounts(found, unit).values()) / steps)} {unit} per "
                "1,000"
            ),
        )
    yield _waits(found)


def _waits(found: Ledger) -> tuple[str, str]:
    suspended = (
        f", {format_duration(found['suspended_seconds'])} suspended"
        if found["suspended_seconds"]
        else ""
    )
    return "free of charge", f"{format_duration(found['queued_seconds'])} in the queue{suspended}"


def _print_buckets(totals: Totals, unit: str) -> None:
    amounts = _amounts(totals, unit)
    basis = _basis(totals)
    rows = []
    for name in sorted(amounts, key=lambda name: -basis.share([name])):
        # Spare nodes cost money, but take none of the job's time.
        seconds = totals["buckets"][name] or None
        if seconds or basis.share([name]):
            rows.append(
                (
                    BUCKETS.get(name, name),
                    format_duration(seconds),
                    format_amount(amounts[name]),
                    _format_percent(basis.share([name])),
                )
            )
    rows.append(
        (
            "total",
            format_duration(totals["held_seconds"]),
            format_amount(sum(amounts.values())),
            _format_percent(1),
        )
    )
    print()
    show.print_table(["SPENT ON", "TIME", unit.upper(), f"OF {basis.name.upper()}"], rows)


def _columns(unit: str) -> list[str]:
    return [unit.upper(), "LOST TO FAILURES", "GOODPUT"]


def _cells(totals: Totals, unit: str) -> tuple[str | None, ...]:
    amounts = _amounts(totals, unit)
    goodput = _format_percent(totals["goodput"])
    if not amounts:
        return "no price", None, goodput
    return (
        _lower_bound_prefix(totals) + format_amount(sum(amounts.values())),
        format_amount(sum(amounts[name] for name in FAILURES)),
        goodput,
    )


def _choose_unit(totals: Totals) -> str:
    """Return the best unit for costs: money, else GPU hours, else CPU hours."""
    if totals["cost"] is not None and totals["currency"]:
        return totals["currency"]
    return "GPU hours" if totals["gpu_hours"] else "CPU hours"


def _amounts(totals: Totals, unit: str) -> dict[str, float]:
    hours = {"GPU hours": totals["gpu_hours_by_bucket"], "CPU hours": totals["cpu_hours_by_bucket"]}
    return hours.get(unit) or totals["cost_by_bucket"] or {}


def _lower_bound_prefix(totals: Totals) -> str:
    return "at least " if totals["missing_prices"] and totals["cost"] is not None else ""


def _basis(totals: Totals) -> ShareBasis:
    costs = totals["cost_by_bucket"] or {}
    return ShareBasis.choose(
        costs,
        totals["gpu_hours_by_bucket"],
        totals["cpu_hours_by_bucket"],
        bool(totals["missing_prices"]),
    )


def _format_percent(share: float | None) -> str | None:
    return format_percent(share, decimals=1) or None
