"""target add, list, set, test and remove."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands.options import AsJson, Reason, StateDir, connect
from keepstep.cli.output import show
from keepstep.client.errors import BadInput

if TYPE_CHECKING:
    from keepstep.schemas import Target

target = typer.Typer(help="Send notices to webhooks, mail and chat. Only for operators.", no_args_is_help=True, rich_markup_mode=None)
Name = Annotated[str, typer.Argument(help="The target's name.")]
EVENT = "An event that it gets, such as JobFailed, or all. Repeat it for more."


@target.command("add")
def add_target(
    name: Name,
    project: Annotated[str, typer.Option(help="The project whose notices it gets, or '*' for all.")],
    event: Annotated[list[str] | None, typer.Option(help=f"{EVENT} Default: all.")] = None,
    reason: Reason = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Add a webhook, a mailbox or a chat that gets notices.

    It asks for the URL, or reads it from standard input, because other users could read an argument. For a webhook, it prints the
    signing secret, this one time.
    """
    client = connect(state_dir, reason)
    url = (typer.prompt("URL", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.readline()).strip()
    if not url:
        raise BadInput("url: is missing; write it to standard input, or run this command in a terminal")
    added = client.add_target(name, project, url, _chosen(event or ()))
    if as_json:
        show.as_json(added)
        return
    show.line(f"Target {name} is added. Try it with `keepstep target test {name}`.")
    if added["secret"]:
        show.facts([("secret", added["secret"])])
        show.remark("KeepStep cannot show this secret again. Your receiver needs it to verify signatures")


@target.command("list")
def list_targets(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List the targets, with when each last failed and why."""
    targets = connect(state_dir).targets()
    if as_json:
        show.items_as_json(targets)
    else:
        _table(targets)


@target.command("set")
def set_target(
    name: Name,
    event: Annotated[list[str], typer.Option(help=EVENT)],
    reason: Reason = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Replace the events that a target gets. To change its URL or project, remove it and add it again."""
    changed = connect(state_dir, reason).change_target(name, _chosen(event))
    if as_json:
        show.as_json(changed)
    else:
        _table([changed])


@target.command("test")
def send_test(name: Name, reason: Reason = "", as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Send a test notice. The exit code is 1 if the receiver does not accept it."""
    result = connect(state_dir, reason).test_target(name)
    if as_json:
        show.as_json(result)
    else:
        show.line(f"Target {name} accepted the test notice." if result["sent"] else f"Target {name} failed: {result['error']}.")
    if not result["sent"]:
        raise typer.Exit(1)


@target.command("remove")
def remove_target(name: Name, reason: Reason = "", as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Remove a target, and the notices that wait for it."""
    connect(state_dir, reason).remove_target(name)
    if as_json:
        show.as_json({"message": f"Target {name} is removed."})
    else:
        show.line(f"Target {name} is removed.")


def _chosen(events: Sequence[str]) -> Sequence[str]:
    return () if "all" in events else events


def _table(targets: Sequence[Target]) -> None:
    rows = [
        [t["name"], t["project"], t["service"], "failing" if t["failing"] else "ok" if t["last_sent_at"] else None, t["waiting"],
         t["dropped"], show.when(t["last_sent_at"]), t["events"] or "all"]
        for t in targets
    ]  # fmt: skip
    show.table(["NAME", "PROJECT", "SERVICE", "STATUS", "WAITING", "DROPPED", "LAST SENT", "EVENTS"], rows, cut=["EVENTS"])
    for failed in (t for t in targets if t["last_failed_at"]):
        show.line(f"{failed['name']} last failed at {show.when(failed['last_failed_at'])}: {failed['last_error']}")
