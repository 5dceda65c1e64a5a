"""target add, list, test and remove."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, ReasonOption, StateDir, connect, read_secret
from keepstep.cli.output import show
from keepstep.client.errors import BadInput

if TYPE_CHECKING:
    from keepstep.schemas import Target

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
