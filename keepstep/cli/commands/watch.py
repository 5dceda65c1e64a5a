"""logs, events, incidents, attempts, ranks."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, JobRef, RankOption, StateDir, connect
from keepstep.cli.output import show
from keepstep.cli.output.follow import follow_events, format_log_time, sort_events
from keepstep.cli.output.follow import follow_logs as follow_log
from keepstep.cli.output.terminal import LogPrinter
from keepstep.common.formatting.units import format_duration
from keepstep.reasons import mark_source

if TYPE_CHECKING:
    from keepstep.schemas import Incident

LINE_TIME = re.compile(r"^\d\S+Z", re.MULTILINE)
FEW_INCIDENTS = 10  # more get a summary


def logs(
    job: JobRef,
    follow: Annotated[
        bool,
        typer.Option(
            "-f", "--follow", help="Keep printing until the job ends. Ctrl-C stops following."
        ),
    ] = False,
    rank: RankOption = None,
    generation: Annotated[
        int | None,
        typer.Option(min=0, help="Show only this generation. Default: all of the newest attempt."),
    ] = None,
    tail: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=10000,
            help="Show only the last N lines of each rank, including lines from before a restart.",
            metavar="N",
        ),
    ] = None,
    timestamps: Annotated[
        bool,
        typer.Option(
            "-t", "--timestamps", help="Begin each line with its local time, or with UTC in JSON."
        ),
    ] = False,
    preparation: Annotated[
        bool,
        typer.Option("--preparation", help="Show how the nodes prepared the job, not its ranks."),
    ] = False,
    raw: Annotated[
        bool,
        typer.Option(
            "--raw",
            help="Print all escape sequences, not only colors. They can manipulate your terminal.",
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Print the output of a job's ranks, in time order."""
    client = connect(state_dir)
    found = client.get(job)
    if preparation and (follow or timestamps or (rank, generation, tail) != (None, None, None)):
        raise typer.BadParameter(
            "prints one whole log; leave out the options that select lines",
            param_hint="--preparation",
        )
    if follow:
        follow_log(client, found, rank, generation, tail, as_json, raw, timestamps)
        return
    if rank is None and found["world_size"] == 1:
        rank = 0  # a single rank needs no labels
    chunks = (
        iter([client.preparation_log(found["id"])])
        if preparation
        else client.stream_logs(found["id"], rank, generation, tail, timestamps)
    )
    if as_json:
        show.print_json({"text": "".join(chunks)})
        return
    empty = True
    log = LogPrinter(raw)
    for chunk in _in_local_time(chunks) if timestamps else chunks:
        log.write(chunk)
        empty = empty and not chunk
    log.end()
    if empty and tail != 0:
        show.print_remark(
            f"no output found; {found['id']} is {found['state']}: "
            f"{show.format_message(found) or found['reason']}"
        )
    elif found["restarts"] and generation is None and found["state"] != "SUCCEEDED":
        show.print_remark(
            "this job has restarted, so errors above may be old; "
            f"see `keepstep incidents {found['id']}`"
        )
    if found["attempt"] > 1 and (generation, tail) == (None, None) and not preparation:
        show.print_remark(
            f"this is only attempt {found['attempt']}; "
            "for earlier output, add `--generation N`, which counts from 0"
        )


def _in_local_time(chunks: Iterator[str]) -> Iterator[str]:
    """Convert the time at the start of each line.

    A chunk may end within a line, but the last one does not.
    """
    rest = ""
    for chunk in chunks:
        lines, newline, rest = (rest + chunk).rpartition("\n")
        yield LINE_TIME.sub(lambda found: format_log_time(found[0]), lines + newline)


def events(
    job: JobRef,
    follow: Annotated[
        bool,
        typer.Option(
            "-f", "--follow", help="Keep printing until the job ends. Ctrl-C stops following."
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show a job's history, oldest event first."""
    client = connect(state_dir)
    if follow:
        follow_events(client, client.get(job), as_json)
        return
    items = client.events(job)
    if as_json:
        show.print_json_items(items)
    else:
        show.print_table(
            ["AT", "REASON", "GEN", "MESSAGE"],
            [
                [
                    show.format_time(e["at"]),
                    e["reason"],
                    e["generation"],
                    mark_source(e["message"], e["source"]),
                ]
                for e in sort_events(items)
            ],
        )


StacksOption = Annotated[
    bool,
    typer.Option("--stacks", help="Also show the Python stacks that were captured during hangs."),
]


def incidents(
    job: JobRef, stacks: StacksOption = False, as_json: AsJson = False, state_dir: StateDir = None
) -> None:
    """Show a job's failures and recoveries, oldest first."""
    items = connect(state_dir).incidents(job)
    if as_json:
        show.print_json_items(items)
        return
    shown = show.print_listing(
        ["AT", "CAUSE", "CLASS", "RANK", "ACTION", "LOST", "FROM", "TOOK", "RESUME", "MESSAGE"],
        [
            [
                show.format_time(i["at"]),
                i["cause"],
                i["class"],
                i["blamed_rank"],
                i["action"],
                _lost_steps([i]),
                _name_source(i),
                _lost_time([i]),
                i.get("verification"),
                mark_source(i["message"]),
            ]
            for i in items
        ],
        ("RANK", "LOST", "TOOK", "RESUME", "ACTION", "FROM", "MESSAGE", "CLASS"),
    )
    if not items:
        show.print_remark(
            "No incidents. `keepstep events JOB` also shows planned restarts, such as for a reboot."
        )
    elif "MESSAGE" not in shown:
        print()
        show.print_line(f"Newest: {mark_source(items[-1]['message'])}")
        if len(items) > 1:
            show.print_line("`keepstep events JOB` describes the earlier ones.")
    for incident in [i for i in items if i.get("verification")][-1:]:
        show.print_line(_describe_verification(incident))
    for incident in [i for i in items if i.get("advice")][-1:]:  # an older server gives none
        show.print_line(
            f"After the failure in generation {incident['generation']}: {incident['advice']}"
        )
    for text in show.format_warnings([warning for i in items for warning in i["warnings"]]):
        show.print_line(text)
    if len(items) > FEW_INCIDENTS:
        _summarize(items)
    for incident in items if stacks else []:
        for rank, text in incident["stacks"].items():
            print(f"\ngeneration {incident['generation']}, rank {rank}:\n{text}")


def attempts(job: JobRef, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Show a job's attempts: where each ran and how it ended."""
    items = connect(state_dir).attempts(job)
    if as_json:
        show.print_json_items(items)
    else:
        show.print_table(
            ["ATTEMPT", "STATE", "OUTCOME", "NODES", "CREATED", "ENDED", "MESSAGE"],
            [
                [
                    a["attempt"],
                    a["state"],
                    a["outcome"],
                    [n["name"] for n in a["nodes"]],
                    show.format_time(a["created_at"]),
                    show.format_time(a["ended_at"]),
                    mark_source(a["message"]),
                ]
                for a in items
            ],
        )


def ranks(job: JobRef, as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Show a job's training processes."""
    items = connect(state_dir).ranks(job)
    if as_json:
        show.print_json_items(items)
    else:
        role = ["role"] if any(r["role"] for r in items) else []
        show.print_table(
            [
                "RANK",
                *map(str.upper, role),
                "STATE",
                "PHASE",
                "STEP",
                "STEP S",
                "WORK S",
                "PID",
                "NODE",
                "GEN",
                "EXIT",
                "SIGNAL",
            ],
            [
                [
                    r["rank"],
                    *map(r.get, role),
                    r["state"],
                    r["phase"],
                    r["step"],
                    r["step_seconds"],
                    r["own_work_seconds"],
                    r["pid"],
                    r["node_name"],
                    r["generation"],
                    r["exit_code"],
                    r["signal"],
                ]
                for r in items
            ],
        )


def _describe_verification(incident: Incident) -> str:
    steps = incident["verification_steps"]
    cost = f", {steps} step{'' if steps == 1 else 's'} repeated on purpose" if steps else ""
    result = f"Resume after generation {incident['generation']}: {incident['verification']}{cost}"
    detail = incident["verification_detail"]
    is_in_warning = any(warning["message"].startswith(detail) for warning in incident["warnings"])
    return f"{result}." if is_in_warning else f"{result}. {mark_source(detail)}"


def _summarize(items: Sequence[Incident]) -> None:
    """Print the incidents by cause, and whether all have ended well."""
    causes = Counter(i["cause"] for i in items).most_common()
    groups = {cause: [i for i in items if i["cause"] == cause] for cause, _ in causes} | {
        "all": [*items]
    }
    print()
    show.print_table(
        ["CAUSE", "COUNT", "LOST", "TOOK", "MOST ON"],
        [
            [cause, len(each), _lost_steps(each), _lost_time(each), _most_blamed(each)]
            for cause, each in groups.items()
        ],
    )
    if items[-1]["recovered_at"] is None:
        show.print_line("The job has not recovered from the last one. `keepstep get JOB` says why.")
    elif doubted := sum(bool(i["warnings"]) for i in items):
        show.print_line(f"Resumes that may be wrong: {doubted}. Read their warnings above.")
    else:
        show.print_line("The job has recovered from all of them, and no resume has a warning.")


def _most_blamed(items: Sequence[Incident]) -> str:
    return "".join(
        f"{name} ({count})"
        for name, count in Counter(
            filter(None, (i["blamed_node_name"] for i in items))
        ).most_common(1)
    )


def _lost_steps(items: Sequence[Incident]) -> str | None:
    known = [i["lost_steps"] for i in items if i["lost_steps"] is not None and not i["warnings"]]
    if not known:
        return "unknown" if any(i["warnings"] for i in items) else None
    return f"{_lower_bound_prefix(items, len(known))}{sum(known)}"


def _lost_time(items: Sequence[Incident]) -> str | None:
    """Incidents of one outage end together, so only the longest counts."""
    known = sorted(
        (i["recovery_seconds"], i["recovered_at"])
        for i in items
        if i["recovery_seconds"] is not None
    )
    outages = {end: seconds for seconds, end in known}
    return (
        f"{_lower_bound_prefix(items, len(known))}{format_duration(sum(outages.values()))}"
        if known
        else None
    )


def _lower_bound_prefix(items: Sequence[Incident], known: int) -> str:
    # An older server has no such field.
    return "at least " if known < len(items) or any(i.get("at_least") for i in items) else ""


def _name_source(incident: Incident) -> str | None:
    if incident["restored_from"] != "none":
        return str(incident["restored_from"])
    if incident["resumed_step"] is None:
        return None
    return "script" if incident["resumed_step"] else "start"
