"""The command that answers what jobs cost, what was wasted, and what to change."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.cli.commands.storage import describe_storage, print_storage
from keepstep.client.errors import BadInput
from keepstep.common.formatting import (
    BUCKETS,
    TIMED,
    format_amount,
    format_duration,
    format_money,
    format_percent,
)

if TYPE_CHECKING:
    from keepstep.schemas import (
        Idle,
        Ledger,
        StorageReport,
        StoredBytes,
        Totals,
        UsageGroup,
        UsageReport,
    )

ROWS = 50
MIN_SHARE = 0.01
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
    storage: Annotated[
        bool, typer.Option("--storage", help="Show what each project and job holds in storage now.")
    ] = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print the rows as CSV.")] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show what one job or all jobs cost, and what was wasted.

    Without JOB, it sums up by job, project, user, day or label, and says how many GPUs sat idle.
    That includes deleted jobs.
    """
    if storage:
        if group_by != "job" or since or until or as_csv:
            raise BadInput("works only with JOB, --limit and --json", field="--storage")
        _show_storage(connect(state_dir, job=job).storage(job, limit=limit or ROWS), as_json)
        return
    if job is not None:
        if group_by != "job" or since or until or limit or as_csv:
            raise BadInput(
                "--group-by, --from, --to, --limit and --csv work only for all jobs; "
                "leave them out, or leave out JOB"
            )
        with connect(state_dir, job=job) as client:
            ledger = client.ledger(job)
            stored = client.storage(job)["items"]
        if as_json:
            show.print_json(ledger)
        else:
            _print_ledger(ledger, [each for each in stored if each["measured_at"]])
        return
    if as_csv and as_json:
        raise BadInput("cannot be combined with --json; choose one", field="--csv")
    limit = limit or (sys.maxsize if as_csv else ROWS)
    with connect(state_dir) as client:
        report = client.usage(group_by, since, until, limit)
        stored_now = describe_storage(client.storage(limit=1)["projects"])
    if as_json:
        show.print_json(report)
    elif as_csv:
        write_csv(report["items"])
    elif not report["items"]:
        show.print_facts([("jobs", "none held any nodes in this time"), *_idle_facts(report)])
    else:
        span = f"from {since or 'the first job'} until {until or 'now'}"
        facts = [("time", span), *_summary_facts(report["total"]), *_idle_facts(report)]
        show.print_facts([*facts, ("storage now", f"{stored_now}; --storage says whose")])
        _print_groups(report, group_by)
        if report["next_cursor"] is not None:
            show.print_remark(f"only the first {limit} rows are shown; raise --limit to see more")
        _print_buckets(report["total"])


def summarize_totals(totals: Totals) -> str:
    """Return cost and goodput in one line; empty if no nodes were held."""
    if not totals["held_seconds"]:
        return ""
    goodput = _format_share(totals["goodput"])
    return f"{_describe_cost(totals)}; goodput {goodput}" if goodput else _describe_cost(totals)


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


def _show_storage(report: StorageReport, as_json: bool) -> None:
    if as_json:
        show.print_json(report)
        return
    print_storage(report)
    if report["next_cursor"] is not None:
        show.print_remark("only the largest jobs are shown; raise --limit to see more")


def _print_ledger(ledger: Ledger, stored: Sequence[StoredBytes]) -> None:
    waits = f"{format_duration(ledger['queued_seconds'])} in the queue"
    if ledger["suspended_seconds"]:
        waits += f", {format_duration(ledger['suspended_seconds'])} suspended"
    if not ledger["held_seconds"]:
        nothing = "nothing: the job has not held any nodes"
        show.print_facts([("cost", nothing), ("free of charge", waits)])
        return
    facts = dict(_summary_facts(ledger))
    verdict = ledger["verdict"]
    advice = "" if verdict["next_step"] in facts.values() else verdict["next_step"]
    facts["speed of steps"] = f"{verdict['message']} {advice}".rstrip()
    facts["steps"] = f"{ledger['steps']:,}"
    if ledger["cost_per_1000_steps"] is not None:
        price = format_money(ledger["cost_per_1000_steps"], ledger["currency"])
        facts["steps"] += f", at {price} per 1,000"
    facts["storage"] = describe_storage(stored) if stored else "not measured yet"
    show.print_facts([*facts.items(), ("free of charge", waits)])
    _print_buckets(ledger)


def _summary_facts(totals: Totals) -> Iterator[tuple[str, str]]:
    """Yield (label, text) for the cost, the goodput and the waste of one job or of many."""
    yield "cost", _describe_cost(totals)
    if totals["missing_prices"]:
        missing = ", ".join(totals["missing_prices"])
        yield "prices", f"missing: {missing}. An admin can add [[prices]] to config.toml."
    if totals["goodput"] is None:
        yield "goodput", "unknown, because no steps were reported"
    else:
        goodput = _format_share(totals["goodput"])
        yield "goodput", f"{goodput} of the {totals['basis']} went into new steps"
    lost = _format_share(totals["failure_share"])
    if totals["cost_of_failures"] is not None:
        lost += f" ({format_money(totals['cost_of_failures'], totals['currency'])})"
    yield "lost to failures", lost
    yield "other overhead", _format_share(totals["overhead_share"])
    waste = totals["largest_waste"]
    yield "largest waste", waste["message"] if waste else "nothing notable"
    if waste and waste["next_step"]:
        yield "what to change", waste["next_step"]


def _idle_facts(report: UsageReport) -> Iterator[tuple[str, str]]:
    """Yield the line about idle GPUs, if the server has a record of any GPUs."""
    idle = report["idle"]
    if idle and idle["capacity_gpu_hours"]:
        text = f"{format_amount(idle['gpu_hours'])} GPU hours"
        if idle["cost"] is not None:
            text = f"{_format_cost(idle)} {report['total']['currency']} for {text}"
        recorded = format_duration(idle["recorded_seconds"])
        yield "idle GPUs", f"{text} ({_format_share(idle['share'])} of the cluster in {recorded})"


def _print_groups(report: UsageReport, group_by: str) -> None:
    """Print a row for each job, project, user, day or value of a label."""
    currency = report["total"]["currency"]
    has_gpus = bool(report["total"]["gpu_hours"])
    rows = []
    for group in report["items"]:
        keys = (group["key"], group["name"]) if group_by == "job" else (group["key"],)
        hours = group["gpu_hours"] if has_gpus else group["cpu_hours"]
        amount = _format_cost(group) if currency else format_amount(hours)
        shares = (_format_share(group["failure_share"]), _format_share(group["goodput"]) or None)
        waste = group["largest_waste"]
        rows.append((*keys, amount, *shares, BUCKETS[waste["kind"]] if waste else None))
    key_columns = ["JOB ID", "NAME"] if group_by == "job" else [group_by.split(":")[-1].upper()]
    unit = currency or ("GPU HOURS" if has_gpus else "CPU HOURS")
    print()
    show.print_listing(
        [*key_columns, unit, "LOST TO FAILURES", "GOODPUT", "LARGEST WASTE"],
        rows,
        optional=("GOODPUT", "LOST TO FAILURES", "LARGEST WASTE", "JOB ID"),
    )


def _print_buckets(totals: Totals) -> None:
    """Print what the held time was spent on, the largest share first, down to 1 %."""
    shares = totals["share_by_bucket"]
    costs = totals["cost_by_bucket"]
    rows = [
        (
            BUCKETS[bucket],
            format_duration(totals["buckets"][bucket] or None),  # spare nodes take no time
            format_amount(costs[bucket]) if costs else None,
            _format_share(shares[bucket]),
        )
        for bucket in sorted(shares, key=lambda bucket: -shares[bucket])
        if shares[bucket] >= MIN_SHARE
    ]
    print()
    columns = ["SPENT ON", "TIME", totals["currency"] or "COST", f"OF {totals['basis'].upper()}"]
    show.print_table(columns, rows)


def _describe_cost(totals: Totals) -> str:
    """Return the GPU and CPU hours, after their cost if there are prices."""
    hours_by_kind = {"GPU": totals["gpu_hours"], "CPU": totals["cpu_hours"]}
    hours = " and ".join(
        f"{format_amount(count)} {kind} hours" for kind, count in hours_by_kind.items() if count
    )
    if totals["cost"] is None:
        return hours
    return f"{_format_cost(totals)} {totals['currency']} for {hours}"


def _format_cost(figures: Totals | Idle) -> str:
    if figures["cost"] is None:
        return "no price"
    return ("at least " if figures["missing_prices"] else "") + format_amount(figures["cost"])


def _format_share(share: float | None) -> str:
    return format_percent(share, decimals=1)
