"""The group `project`: quotas and other settings, and the targets of notifications."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from keepstep.cli import show
from keepstep.cli.commands.job_output import format_settings
from keepstep.cli.commands.options import (
    AsJson,
    ReasonOption,
    StateDir,
    connect,
    parse_max_cost,
    read_secret,
)
from keepstep.client.errors import BadInput

if TYPE_CHECKING:
    from keepstep.schemas import Project, Target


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


target = typer.Typer(
    help="Send notifications to webhooks, mail and chat.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
TargetArgument = Annotated[str, typer.Argument(help="The target's name.")]


@target.command("add")
def add_target(
    name: TargetArgument,
    project: Annotated[
        str | None,
        typer.Option(help="For operators: a project, or '*' for all. Default: your own jobs."),
    ] = None,
    event: Annotated[
        list[str] | None,
        typer.Option(help="An event that it gets, such as JobFailed. Repeatable. Default: all."),
    ] = None,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Add a webhook, a mailbox or a chat that gets notifications.

    It asks for the URL, or reads it from standard input, because other users could read an
    argument. For a webhook, it prints the signing secret, this one time.
    """
    client = connect(state_dir, reason)
    url = read_secret("URL")
    if not url:
        raise BadInput(
            "is missing; write it to standard input, or run this command in a terminal", field="url"
        )
    added = client.add_target(name, project, url, event or ())
    if as_json:
        show.print_json(added)
        return
    show.print_line(f"Target {name} is added. Try it with `keepstep project target test {name}`.")
    if added["secret"]:
        show.print_facts([("secret", added["secret"])])
        show.print_remark(
            "KeepStep cannot show this secret again. Your webhook needs it to verify signatures"
        )


@target.command("list")
def list_targets(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List the targets, with when each last failed and why."""
    targets = connect(state_dir).targets()
    if as_json:
        show.print_json_items(targets)
    else:
        _print_targets(targets)


@target.command("test")
def send_test(
    name: TargetArgument,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Send a test notification. The exit code is 1 if the target does not accept it."""
    result = connect(state_dir, reason).test_target(name)
    outcome = "accepted the test notice" if result["sent"] else f"failed: {result['error']}"
    show.print_result(result, f"Target {name} {outcome}.", as_json)
    if not result["sent"]:
        raise typer.Exit(1)


@target.command("remove")
def remove_target(
    name: TargetArgument,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Remove a target, and the notifications that wait for it."""
    connect(state_dir, reason).remove_target(name)
    show.print_done(f"Target {name} is removed.", as_json)


def _print_targets(targets: Sequence[Target]) -> None:
    rows = [
        [
            target["name"],
            f"user {target['user']}" if target["user"] else target["project"],
            target["service"],
            _describe_status(target),
            target["waiting"],
            target["dropped"],
            show.format_time(target["last_sent_at"]),
            target["events"] or "all",
        ]
        for target in targets
    ]
    show.print_table(
        ["NAME", "JOBS OF", "SERVICE", "STATUS", "WAITING", "DROPPED", "LAST SENT", "EVENTS"],
        rows,
        cut=["EVENTS"],
    )
    for failed in (target for target in targets if target["last_failed_at"]):
        show.print_line(
            f"{failed['name']} last failed at {show.format_time(failed['last_failed_at'])}: "
            f"{failed['last_error']}"
        )


def _describe_status(target: Target) -> str | None:
    """Return "failing" or "ok"; None if the target has got nothing yet."""
    if target["failing"]:
        return "failing"
    return "ok" if target["last_sent_at"] else None
