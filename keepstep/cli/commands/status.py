"""status: whether you must act, on one screen."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.errors import BadInput
from keepstep.common.formatting.units import format_names

if TYPE_CHECKING:
    from keepstep.schemas import Status, StatusItem

HOURS_BY_UNIT = {"m": 1 / 60, "h": 1, "d": 24}
MAX_HOLDERS = 5


def status(
    since: Annotated[
        str, typer.Option(metavar="DURATION", help="How far to look back, such as 30m, 12h or 3d.")
    ] = "24h",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show what needs you, what was handled, and who holds the GPUs."""
    match = re.fullmatch(r"(\d{1,6})([mhd])", since)
    hours = int(match[1]) * HOURS_BY_UNIT[match[2]] if match else 0
    if not 0 < hours <= 90 * 24:
        raise BadInput(f"--since: {since!r} must be from 1m to 90d, such as 30m, 12h or 3d")
    answer = connect(state_dir).status(hours)
    if as_json:
        show.print_json(answer)
        return
    _print_items("Needs you", answer["needs_action"])
    show.print_line("Nothing else needs you." if answer["needs_action"] else "Nothing needs you.")
    print()
    _print_items(f"Handled by KeepStep in the last {since}", answer["handled"])
    if answer["handled"]:
        print()
    _print_use(answer)


def _print_items(title: str, items: list[StatusItem]) -> None:
    if items:
        show.print_line(f"{title}:")
        show.print_facts(
            (f"  {show.parse_time(item['at']).astimezone():%b %d %H:%M}", item["message"])
            for item in items
        )


def _print_use(answer: Status) -> None:
    counts = ", ".join(f"{count:,} {state.lower()}" for state, count in answer["jobs"].items())
    show.print_line(f"Jobs: {counts or 'none'}")
    if answer["gpus"]:
        free = answer["free_gpus"]
        unavailable = answer["unavailable_gpus"]
        used = answer["gpus"] - free - unavailable
        show.print_line(f"GPUs: {used:,} in use, {free:,} free, {unavailable:,} out of service")
    holders = answer["holders"]
    if holders:
        rows = [
            [holder["gpus"], holder["user"], holder["project"], format_names(holder["jobs"])]
            for holder in holders[:MAX_HOLDERS]
        ]
        if others := holders[MAX_HOLDERS:]:
            rows.append([sum(one["gpus"] for one in others), f"{len(others)} more", None, None])
        show.print_table(["GPUS", "USER", "PROJECT", "JOBS"], rows, cut=("JOBS",))
