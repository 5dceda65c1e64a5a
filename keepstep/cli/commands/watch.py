"""The commands that show what a job has done: `logs`, `events`, `incidents` and more.

An incident's verification says whether the resume was exact, and its warnings say that the resume
may be wrong.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, JobRef, RankOption, StateDir, connect
from keepstep.cli.follow import follow_events, format_log_time, sort_events
from keepstep.cli.follow import follow_logs as follow_log
from keepstep.cli.show import LogPrinter
from keepstep.common.formatting import format_duration
from keepstep.protocol.sanitizing import quote_job_text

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
        typer.Option(min=0, help="Show only the output after this many restarts."),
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
    """Print a job's output in time order, with its waits, failures and recoveries."""
    client = connect(state_dir, job=job)
    job_info = client.get(job)
    selects_lines = rank is not None or generation is not None or tail is not None
    if preparation and (follow or timestamps or selects_lines):
        raise typer.BadParameter(
            "prints one whole log; leave out the options that select lines",
            param_hint="--preparation",
        )
    if follow:
        follow_log(client, job_info, rank, generation, tail, as_json, raw, timestamps)
        return
    if rank is None and job_info["world_size"] == 1:
        rank = 0  # a single rank needs no labels
    chunks = (
        iter([client.preparation_log(job_info["id"])])
        if preparation
        else client.stream_logs(job_info["id"], rank, generation, tail, timestamps)
    )
    if as_json:
        show.print_json({"text": "".join(chunks)})
        return
    if timestamps:
        chunks = _in_local_time(chunks)
    printer = LogPrinter(raw)
    for chunk in chunks:
        printer.write(chunk)
    printer.end()


def _in_local_time(chunks: Iterator[str]) -> Iterator[str]:
    """Convert the UTC time at the start of each line to the local time zone.

    A chunk may end within a line, but the last one does not.
    """
    unfinished_line = ""
    for chunk in chunks:
        lines, newline, unfinished_line = (unfinished_line + chunk).rpartition("\n")
        yield LINE_TIME.sub(lambda match: format_log_time(match[0]), lines + newline)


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
    client = connect(state_dir, job=job)
    if follow:
        follow_events(client, client.get(job), as_json)
        return
    items = client.events(job)
    if as_json:
        show.print_json_items(items)
    else:
        show.print_table(
            ["AT", "REASON", "MESSAGE"],
            [
                [
                    show.format_time(event["at"]),
                    event["reason"],
                    event["message"],
                ]
                for event in sort_events(items)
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
    items = connect(state_dir, job=job).incidents(job)
    if as_json:
        show.print_json_items(items)
        return
    show.print_listing(
        ["AT", "CAUSE", "RANK", "ACTION", "LOST", "FROM", "TOOK", "RESUME", "MESSAGE"],
        [
            [
                show.format_time(i["at"]),
                i["cause"],
                i["blamed_rank"],
                i["action"],
                _format_lost_steps([i]),
                _name_restore_source(i),
                _format_lost_time([i]),
                i.get("verification"),
                show.format_evidence(i),
            ]
            for i in items
        ],
        # A narrow terminal leaves out some of these columns. The most important comes first.
        optional=("RANK", "LOST", "TOOK", "RESUME", "ACTION", "FROM", "MESSAGE"),
    )
    if not items:
        show.print_remark(
            "No incidents. `keepstep events JOB` also shows planned restarts, such as for a reboot."
        )
    else:
        print()
        show.print_line(f"Newest: {items[-1]['message']}")
    if len(items) > FEW_INCIDENTS:
        _print_sums_by_cause(items)
    _print_incident_remarks(items)
    if stacks:
        for incident in items:
            for rank, text in incident["stacks"].items():
                print(f"\n{show.format_time(incident['at'])}, rank {rank}:\n{text}")


def _print_incident_remarks(items: Sequence[Incident]) -> None:
    """Print the newest verification, the newest advice, and all warnings about resumes."""
    verified = [incident for incident in items if incident.get("verification")]
    if verified and not verified[-1]["warnings"]:  # a warning says more
        newest = verified[-1]
        show.print_line(
            f"Newest resume: {newest['verification']}. "
            f"{quote_job_text(newest['verification_detail'])}"
        )
    advised = [incident for incident in items if incident["advice"]]
    if advised:
        newest = advised[-1]
        show.print_line(
            f"After the failure at {show.format_time(newest['at'])}: {newest['advice']}"
        )
    warnings = [warning for incident in items for warning in incident["warnings"]]
    for text in show.format_warnings(warnings):
        show.print_line(text)


def show_attempts(job: str, as_json: bool, state_dir: Path | None) -> None:
    """Show a job's attempts: where each ran and how it ended."""
    items = connect(state_dir, job=job).attempts(job)
    if as_json:
        show.print_json_items(items)
    else:
        show.print_table(
            ["ATTEMPT", "STATE", "OUTCOME", "NODES", "CREATED", "ENDED", "MESSAGE"],
            [
                [
                    attempt["attempt"],
                    attempt["state"],
                    attempt["outcome"],
                    [node["name"] for node in attempt["nodes"]],
                    show.format_time(attempt["created_at"]),
                    show.format_time(attempt["ended_at"]),
                    attempt["message"],
                ]
                for attempt in items
            ],
        )


def show_ranks(job: str, as_json: bool, state_dir: Path | None) -> None:
    """Show a job's training processes."""
    items = connect(state_dir, job=job).ranks(job)
    if as_json:
        show.print_json_items(items)
        return
    fields_by_column = {
        "RANK": "rank",
        "ROLE": "role",
        "STATE": "state",
        "PHASE": "phase",
        "STEP": "step",
        "STEP S": "step_seconds",
        "WORK S": "own_work_seconds",
        "PID": "pid",
        "NODE": "node_name",
        "RESTARTS": "generation",
        "EXIT": "exit_code",
        "SIGNAL": "signal",
    }
    if not any(rank["role"] for rank in items):
        del fields_by_column["ROLE"]
    rows = [[rank.get(field) for field in fields_by_column.values()] for rank in items]
    show.print_table(list(fields_by_column), rows)


def _print_sums_by_cause(items: Sequence[Incident]) -> None:
    causes = Counter(i["cause"] for i in items).most_common()
    groups = {cause: [i for i in items if i["cause"] == cause] for cause, _ in causes}
    groups["all"] = list(items)
    print()
    show.print_table(
        ["CAUSE", "COUNT", "LOST", "TOOK"],
        [
            [cause, len(group), _format_lost_steps(group), _format_lost_time(group)]
            for cause, group in groups.items()
        ],
    )
    if items[-1]["recovered_at"] is None:
        show.print_line("The job has not recovered from the last one. `keepstep get JOB` says why.")


def _format_lost_steps(items: Sequence[Incident]) -> str | None:
    """Sum up the incidents' lost steps, with "at least" in front if the sum may be too low.

    An incident with a warning is left out: its resume may be wrong, and so may its count. If no
    count is left, return "unknown" if there was such a warning, and otherwise None.
    """
    step_counts = [
        i["lost_steps"] for i in items if i["lost_steps"] is not None and not i["warnings"]
    ]
    if not step_counts:
        return "unknown" if any(i["warnings"] for i in items) else None
    return f"{_lower_bound_prefix(items, len(step_counts))}{sum(step_counts)}"


def _format_lost_time(items: Sequence[Incident]) -> str | None:
    """Sum up the incidents' recovery times; None if none has one.

    If the job fails again before it has recovered, those incidents overlap and end at the same
    time. Only the longest of them counts.
    """
    recoveries = sorted(
        (i["recovery_seconds"], i["recovered_at"])
        for i in items
        if i["recovery_seconds"] is not None
    )
    if not recoveries:
        return None
    # They are sorted by length, so the longest overwrites the others with the same end.
    longest_by_end = {ended_at: seconds for seconds, ended_at in recoveries}
    total = format_duration(sum(longest_by_end.values()))
    return f"{_lower_bound_prefix(items, len(recoveries))}{total}"


def _lower_bound_prefix(items: Sequence[Incident], summed_count: int) -> str:
    """Return "at least " if a sum covers only some incidents, or a figure is a lower bound."""
    has_lower_bound = any(i["at_least"] for i in items)
    return "at least " if summed_count < len(items) or has_lower_bound else ""


def _name_restore_source(incident: Incident) -> str | None:
    """Return where the state came from after an incident; None if the job has not resumed.

    ``restored_from`` is "none" if KeepStep restored nothing. Then the script has loaded its own
    state ("script"), or began again at step 0 ("start").
    """
    if incident["restored_from"] != "none":
        return str(incident["restored_from"])
    if incident["resumed_step"] is None:
        return None
    return "script" if incident["resumed_step"] else "start"
