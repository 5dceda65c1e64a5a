"""Commands that answer what jobs cost, what was wasted, and what to change.

A job's ledger sorts the time in which it held nodes into buckets, such as training or waiting for
data. Goodput is the share that went into new steps. Amounts have one ``unit``: a currency if there
are prices, else GPU hours or CPU hours. Percentages have a ``basis``, which is one of these too.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer

from keepstep.cli.commands.options import AsJson, StateDir, connect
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


def _show_ledger(job: str, as_json: bool, state_dir: Path | None) -> None:
    """Show what a job cost, what was wasted, and what to change."""
    with connect(state_dir) as client:
        job_ledger = client.ledger(job)
    if as_json:
        show.print_json(job_ledger)
    elif not job_ledger["held_seconds"]:
        show.print_facts(
            [("cost", "nothing: the job has not held any nodes"), _describe_waits(job_ledger)]
        )
    else:
        show.print_facts([*_summary_facts(job_ledger), *_job_facts(job_ledger)])
        unit = _choose_unit(job_ledger)
        _print_buckets(job_ledger, unit)
        if len(job_ledger["attempts"]) > 1:
            print()
            _print_attempts(job_ledger, unit)


def _print_attempts(job_ledger: Ledger, unit: str) -> None:
    rows = [
        (
            attempt["attempt"],
            attempt["outcome"],
            format_duration(attempt["held_seconds"]),
            attempt["steps"],
            *_cost_cells(attempt, unit),
        )
        for attempt in job_ledger["attempts"]
    ]
    show.print_table(["ATTEMPT", "OUTCOME", "TIME", "STEPS", *_cost_columns(unit)], rows)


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
        _show_ledger(job, as_json, state_dir)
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
                *_summary_facts(report["total"]),
                *_idle_facts(report),
            ]
        )
        print()
        _print_groups(report["items"], group_by, _choose_unit(report["total"]))
        if report["next_cursor"] is not None:
            show.print_remark(f"only the first {limit} rows are shown; raise --limit to see more")
        _print_buckets(report["total"], _choose_unit(report["total"]))
    if group_by == "day" and not (as_json or as_csv):
        _print_idle_days(report)


def _print_idle_days(report: UsageReport) -> None:
    """Print each day's idle GPU time, if the cluster had GPUs."""
    idle = report["idle"]
    if not idle or not idle["capacity_gpu_hours"]:
        return
    print()
    rows = [
        (
            day["day"],
            _format_idle_time(day, report["total"]["currency"]),
            format_duration(day["recorded_seconds"]),
        )
        for day in idle["days"]
    ]
    show.print_table(["DAY", "IDLE GPUS", "RECORDED"], rows)


def _idle_facts(report: UsageReport) -> Iterator[tuple[str, str]]:
    """Yield the line about idle GPUs as (label, text), or nothing for a cluster without GPUs."""
    idle = report["idle"]
    if not idle:
        return
    # Jobs have used GPUs, so the cluster had some, but the server has not recorded them.
    if not idle["recorded_seconds"] and report["total"]["gpu_hours"]:
        yield "idle GPUs", "unknown, because the server has no record of the nodes for this time"
    elif idle["capacity_gpu_hours"]:
        text = _format_idle_time(idle, report["total"]["currency"])
        has_notable_gaps = idle["unknown_seconds"] > 0.01 * idle["recorded_seconds"]
        if has_notable_gaps:
            text += f"; unknown for {format_duration(idle['unknown_seconds'])} without a record"
        yield "idle GPUs", text


def _format_idle_time(idle: Idle, currency: str | None) -> str:
    if idle["share"] is None:
        return "no GPUs"
    share = _format_percent(idle["share"])
    hours = f"{format_amount(idle['gpu_hours'])} GPU hours ({share} of the cluster)"
    if idle["cost"] is None:
        return hours
    prefix = "at least " if idle["missing_prices"] else ""
    return f"{prefix}{format_amount(idle['cost'])} {currency} for {hours}"


def _print_groups(groups: Sequence[UsageGroup], group_by: str, unit: str) -> None:
    """Print a row of costs for each job, project, user, day or value of a label."""
    rows = []
    missing_key = "(unknown)" if group_by == "user" else "(no label)"
    for group in groups:
        key_cells = (
            (group["key"], group["name"]) if group_by == "job" else (group["key"] or missing_key,)
        )
        waste = group["largest_waste"]
        waste_name = BUCKETS.get(waste["kind"], waste["kind"]) if waste else None
        rows.append((*key_cells, *_cost_cells(group, unit), waste_name))
    key_columns = (
        ["JOB ID", "NAME"] if group_by == "job" else [group_by.removeprefix("label:").upper()]
    )
    show.print_listing(
        [*key_columns, *_cost_columns(unit), "LARGEST WASTE"],
        rows,
        # A narrow terminal may leave these out, the last one first.
        ("GOODPUT", "LOST TO FAILURES", "LARGEST WASTE", "JOB ID"),
    )


def summarize_totals(totals: Totals) -> str:
    """Return cost and goodput in one line; empty if no nodes were held."""
    if not totals["held_seconds"]:
        return ""
    cost = _describe_cost(totals)
    goodput = _format_percent(totals["goodput"])
    return f"{cost}; goodput {goodput}" if goodput else cost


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


def _describe_cost(totals: Totals) -> str:
    """Return the GPU and CPU hours, after their cost if there are prices."""
    hours_by_kind = {"GPU": totals["gpu_hours"], "CPU": totals["cpu_hours"]}
    hours = " and ".join(
        f"{format_amount(count)} {kind} hours" for kind, count in hours_by_kind.items() if count
    )
    if totals["cost"] is None:
        return hours
    unit = _choose_unit(totals)
    total_cost = sum(_amounts_by_bucket(totals, unit).values())
    return f"{_lower_bound_prefix(totals)}{format_amount(total_cost)} {unit} for {hours}"


def _summary_facts(totals: Totals) -> Iterator[tuple[str, str]]:
    """Yield (label, text) for the cost, the goodput and the waste of one job or of many."""
    yield "cost", _describe_cost(totals)
    if totals["missing_prices"]:
        if totals["currency"]:
            lacking = f"missing: {', '.join(totals['missing_prices'])}"
        else:
            lacking = "none set, so costs are in hours"
        yield "prices", f"{lacking}. An admin can add [[prices]] to the server's config.toml."
    basis = _choose_share_basis(totals)
    goodput = _format_percent(totals["goodput"])
    if goodput:
        yield "goodput", f"{goodput} of the {basis.name} went into new steps"
    else:
        yield "goodput", "unknown, because no steps were reported"
    unit = _choose_unit(totals)
    amounts = _amounts_by_bucket(totals, unit)
    for label, buckets in (("lost to failures", FAILURES), ("other overhead", OVERHEAD)):
        amount = sum(amounts.get(bucket, 0.0) for bucket in buckets)
        share = basis.share(buckets)
        if amount or share:
            yield label, f"{format_amount(amount)} {unit} ({_format_percent(share)})"
        else:
            yield label, "nothing"
    waste = totals["largest_waste"]
    yield "largest waste", waste["message"] if waste else "nothing notable"
    if waste and waste["next_step"]:
        yield "what to change", waste["next_step"]


def _job_facts(job_ledger: Ledger) -> Iterator[tuple[str, str]]:
    """Yield (label, text) for what only a single job has: its bottleneck, steps and waits."""
    # The verdict says what limits the speed of the steps, and what to change.
    verdict = job_ledger["verdict"]
    waste = job_ledger["largest_waste"]
    is_advice_repeated = waste is not None and waste["next_step"] == verdict["next_step"]
    if is_advice_repeated:  # the summary already has it
        yield "speed of steps", verdict["message"]
    else:
        yield "speed of steps", f"{verdict['message']} {verdict['next_step']}".rstrip()
    steps = job_ledger["steps"]
    if steps:
        unit = _choose_unit(job_ledger)
        total_amount = sum(_amounts_by_bucket(job_ledger, unit).values())
        yield (
            "steps",
            f"{steps:,}, at {format_amount(1000 * total_amount / steps)} {unit} per 1,000",
        )
    yield _describe_waits(job_ledger)


def _describe_waits(job_ledger: Ledger) -> tuple[str, str]:
    """Return (label, text) for the time in which the job held no nodes."""
    text = f"{format_duration(job_ledger['queued_seconds'])} in the queue"
    if job_ledger["suspended_seconds"]:
        text += f", {format_duration(job_ledger['suspended_seconds'])} suspended"
    return "free of charge", text


def _print_buckets(totals: Totals, unit: str) -> None:
    """Print what the held time was spent on, the largest share first."""
    amounts = _amounts_by_bucket(totals, unit)
    basis = _choose_share_basis(totals)
    rows = []
    for bucket in sorted(amounts, key=lambda bucket: -basis.share([bucket])):
        # Spare nodes cost money, but take none of the job's time.
        seconds = totals["buckets"][bucket] or None
        if seconds or basis.share([bucket]):
            rows.append(
                (
                    BUCKETS.get(bucket, bucket),
                    format_duration(seconds),
                    format_amount(amounts[bucket]),
                    _format_percent(basis.share([bucket])),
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


def _cost_columns(unit: str) -> list[str]:
    return [unit.upper(), "LOST TO FAILURES", "GOODPUT"]


def _cost_cells(totals: Totals, unit: str) -> tuple[str | None, ...]:
    """Return the cells for ``_cost_columns``: the total, what failures cost, and the goodput."""
    amounts = _amounts_by_bucket(totals, unit)
    goodput = _format_percent(totals["goodput"])
    # The table's unit is a currency, but this row has no cost in it.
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


def _amounts_by_bucket(totals: Totals, unit: str) -> dict[str, float]:
    """Return each bucket's amount in ``unit``, which is hours or a currency; {} without a price."""
    hours = {"GPU hours": totals["gpu_hours_by_bucket"], "CPU hours": totals["cpu_hours_by_bucket"]}
    return hours.get(unit) or totals["cost_by_bucket"] or {}


def _lower_bound_prefix(totals: Totals) -> str:
    return "at least " if totals["missing_prices"] and totals["cost"] is not None else ""


def _choose_share_basis(totals: Totals) -> ShareBasis:
    """Choose what percentages refer to: the cost, the GPU hours or the CPU hours."""
    costs = totals["cost_by_bucket"] or {}
    return ShareBasis.choose(
        costs,
        totals["gpu_hours_by_bucket"],
        totals["cpu_hours_by_bucket"],
        bool(totals["missing_prices"]),
    )


def _format_percent(share: float | None) -> str | None:
    return format_percent(share, decimals=1) or None
