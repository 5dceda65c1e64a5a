"""project set, list and remove."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keepstep.cli.commands.job_details import format_settings
from keepstep.cli.commands.options import AsJson, ReasonOption, StateDir, connect, parse_max_cost
from keepstep.cli.output import show
from keepstep.client.errors import BadInput

if TYPE_CHECKING:
    from keepstep.schemas import Project

project = typer.Typer(
    help="Share the GPUs between projects, and set up notifications.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
ProjectArgument = Annotated[str, typer.Argument(help="The project's name.")]
NONE = "none"


@project.command("set")
def set_project(
    name: ProjectArgument,
    quota: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[TYPE:]GPUS",
            help=(
                "Guaranteed GPUs, such as 32 or H100:16, or none. Repeat it for more types. "
                "It replaces all."
            ),
        ),
    ] = None,
    limit: Annotated[
        str | None,
        typer.Option(
            metavar="GPUS", help="The most GPUs at a time, including borrowed ones, or none."
        ),
    ] = None,
    weight: Annotated[
        float | None,
        typer.Option(help="Its share of idle GPUs, relative to other projects. At first: 1."),
    ] = None,
    path: Annotated[
        list[str] | None,
        typer.Option(
            help="A folder or bucket that only its jobs may name, or none. Repeat it for more."
        ),
    ] = None,
    unix_user: Annotated[
        str | None,
        typer.Option(help="The account that its jobs run as on every node; none: automatic."),
    ] = None,
    max_cost: Annotated[
        str | None,
        typer.Option(
            metavar="AMOUNT",
            help="The most that its jobs may cost in a month, or none. Then they are suspended.",
        ),
    ] = None,
    default: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FIELD=VALUE",
            help="A field for its new jobs, such as priority=70. null removes it. Repeat for more.",
        ),
    ] = None,
    secret: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help=(
                "A secret for its jobs, with the value from your environment. "
                "NAME=null removes it. Repeat for more."
            ),
        ),
    ] = None,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Create a project, or change it. What you leave out stays as it is. Only for admins."""
    from keepstep.cli.spec_overrides import parse_changes

    changes: dict[str, Any] = {} if weight is None else {"weight": weight}
    if quota:
        changes["quota"] = _parse_quota(quota)
    if limit is not None:
        changes["limit"] = None if limit == NONE else _parse_gpu_count("--limit", limit)
    if path:
        changes["paths"] = [one for one in path if one != NONE]
    if unix_user is not None:
        changes["unix_user"] = None if unix_user == NONE else unix_user
    if max_cost is not None:
        changes["max_cost"] = parse_max_cost(max_cost)
    if default:
        changes["defaults"] = parse_changes(default)
    if secret:
        values = parse_changes(f"secrets.{one}" for one in secret)
        changes["secrets"] = {key.removeprefix("secrets."): value for key, value in values.items()}
    changed = connect(state_dir, reason).set_project(name, **changes)
    if as_json:
        show.print_json(changed)
    else:
        _print_projects([changed])


def _parse_quota(texts: Sequence[str]) -> dict[str, int]:
    """Parse values of --quota, such as 32, H100:16 or H100=16, into GPUs by type."""
    quota = {}
    for text in texts:
        if text != NONE:
            gpu_type, _, count = text.replace("=", ":").rpartition(":")
            quota[gpu_type or "any"] = _parse_gpu_count("--quota", count)
    return quota


def _parse_gpu_count(option: str, text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise BadInput(
            f"{text!r} is not a number of GPUs; use a whole number such as 16, or none",
            field=option,
        )
    return int(text)


@project.command("list")
def list_projects(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Show each project's quota, use and queue."""
    client = connect(state_dir)
    if as_json:
        show.print_json_items(client.projects())
        return
    _print_projects(client.projects())


@project.command("remove")
def remove_project(
    name: ProjectArgument,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Remove a project that has neither jobs nor members. Only for admins."""
    connect(state_dir, reason).remove_project(name)
    show.print_done(f"Project {name} is removed.", as_json)


def _print_projects(projects: Sequence[Project]) -> None:
    # A project that names no Unix user shows its numeric ``uid`` instead, if it has one.
    rows = [
        [
            item["name"],
            _format_gpus_by_type(item["quota"]),
            _format_gpus_by_type(item["used"]) or 0,
            item["borrowed"],
            item["limit"],
            item["weight"],
            item["running"],
            item["waiting"],
            item["max_cost"] and f"{item['max_cost']:,.10g}",
            item["unix_user"] or item.get("uid"),
            ", ".join(item["paths"]) or None,
        ]
        for item in projects
    ]
    columns = [
        "NAME",
        "QUOTA",
        "USED",
        "BORROWED",
        "LIMIT",
        "WEIGHT",
        "RUNNING",
        "WAITING",
        "MAX COST",
        "UNIX USER",
        "PATHS",
    ]
    show.print_table(columns, rows, cut=["PATHS"])
    for item in projects:
        if item.get("defaults"):
            show.print_line(f"{item['name']} has defaults: {format_settings(item['defaults'])}")
        if item.get("secrets"):
            show.print_line(f"{item['name']} has secrets: {', '.join(item['secrets'])}")
    warning = projects[0]["warning"]  # it is about the whole cluster, so all projects have it
    if warning:
        show.print_remark(f"warning: {warning}")


def _format_gpus_by_type(gpus: dict[str, int]) -> str | None:
    if gpus.keys() == {"any"}:
        return str(gpus["any"])
    return ", ".join(f"{kind}:{count}" for kind, count in gpus.items()) or None
