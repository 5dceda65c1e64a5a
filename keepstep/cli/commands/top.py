"""top: nodes and active jobs on one screen."""

from __future__ import annotations

import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keepstep.cli.commands.nodes import print_cluster_warnings
from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.client import Client
from keepstep.client.errors import ServerDown

if TYPE_CHECKING:
    from keepstep.schemas import Alarm, Job, JobState, Node

REFRESH_S = 2.0
# In the order of the screen.
ACTIVE: tuple[JobState, ...] = ("RECOVERING", "STARTING", "CANCELLING", "RUNNING", "PENDING")
# The lines that the screen needs besides the rows of its two tables, and those for each alarm.
OTHER_LINES = 10
ALARM_LINES = 5


def top(
    once: Annotated[
        bool,
        typer.Option(
            "--once", help="Print everything once. That is the default outside of a terminal."
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Watch nodes and active jobs, problems first. Ctrl-C ends it."""
    client = connect(state_dir)
    state = _fetch_cluster_state(client)
    if as_json:
        show.print_json(state)
    elif once or not sys.stdout.isatty():
        _draw_screen(**state)
    else:
        console = show.open_console()
        problem = ""
        with suppress(KeyboardInterrupt), console.screen():
            while True:
                console.clear()
                show.print_line(problem or f"{time.strftime('%H:%M:%S')}  {client.address}")
                _draw_screen(**state, height=shutil.get_terminal_size().lines)
                time.sleep(REFRESH_S)
                try:
                    state = _fetch_cluster_state(client)
                    problem = ""
                except ServerDown:
                    problem = "The server does not answer, so this screen is out of date."


def _fetch_cluster_state(client: Client) -> dict[str, Any]:
    # A job may change its state between two calls and appear twice, so collect them by id.
    jobs = {job["id"]: job for state in ACTIVE for job in client.list(state)}
    return {
        "nodes": client.nodes(),
        "jobs": list(jobs.values()),
        "alarms": client.cluster()["alarms"],
    }


def _draw_screen(
    nodes: Sequence[Node], jobs: Sequence[Job], alarms: Sequence[Alarm], height: int = sys.maxsize
) -> None:
    """Print as many nodes and jobs as fit into ``height`` lines, unhealthy nodes first."""
    nodes = sorted(nodes, key=lambda node: node["status"] == "healthy")
    table_rows = max(2, height - OTHER_LINES - ALARM_LINES * len(alarms))
    # Nodes get half of the rows, or more if the jobs leave some free.
    shown_nodes = nodes[: max(table_rows // 2, table_rows - len(jobs))]
    show.print_facts(
        [
            ("nodes", _format_counts(node["status"] for node in nodes)),
            ("jobs", _format_counts(job["state"].lower() for job in jobs)),
        ]
    )
    print_cluster_warnings(nodes, alarms)
    print()
    show.print_table(
        ["NODE", "STATUS", "FOR", "JOBS", "CPU", "MEM", "GPU", "WHY"],
        [
            [
                node["name"],
                node["status"],
                show.format_age(node["since"]),
                len(node["jobs"]),
                *_format_load(node),
                node["why"],
            ]
            for node in shown_nodes
        ],
        cut=("WHY",),
    )
    if any(node["why"] for node in nodes):
        show.print_line("`keepstep node list` says what happens next and what to do.")
    if jobs:
        print()
        show.print_table(
            ["JOB", "NAME", "STATE", "REASON", "STEP", "RESTARTS"],
            [
                [j["id"], j["name"], j["state"], j["reason"], j["step"], j["restarts"]]
                for j in jobs[: table_rows - len(shown_nodes)]
            ],
            cut=("NAME", "REASON"),
        )


def _format_counts(words: Iterable[str]) -> str:
    return ", ".join(f"{count} {word}" for word, count in Counter(words).items()) or "none"


def _format_load(node: Node) -> list[str | None]:
    """Return how busy CPU, memory and the average GPU are."""
    usage = node["usage"]
    if usage is None:
        return [None] * 3
    gpus = [gpu["busy_percent"] for gpu in usage["gpus"] if gpu["busy_percent"] is not None]
    percents = (
        usage["cpu_percent"],
        usage["memory_percent"],
        sum(gpus) / len(gpus) if gpus else None,
    )
    return [None if percent is None else f"{percent:.0f}%" for percent in percents]
