"""The group `user`, and `open`: signing in, users, their tokens, and the audit log."""

from __future__ import annotations

import html
import os
import re
import sys
import threading
import webbrowser
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from platformdirs import user_cache_path

from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, ReasonOption, StateDir, connect, read_secret
from keepstep.client import discovery
from keepstep.client.errors import BadInput, ServerDown
from keepstep.client.run_servers import find_runs
from keepstep.client.transport import HttpTransport

if TYPE_CHECKING:
    from keepstep.schemas import ChangedUser, User


REMOTE_HTTP = re.compile(r"http://(?!(localhost|127[\d.]+|\[::1\])([:/]|$))", re.IGNORECASE)
user = typer.Typer(
    help="Sign in, and manage tokens and users.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
token = typer.Typer(
    help="Create, list and revoke tokens.", no_args_is_help=True, rich_markup_mode=None
)
user.add_typer(token, name="token")
UserArgument = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="The user's name. For single sign-on, use the email address."
    ),
]
ProjectsOption = Annotated[
    list[str] | None,
    typer.Option("--project", help="A project of the user, or '*' for all. Repeat it for more."),
]
DaysOption = Annotated[float, typer.Option(help="Days until the token expires.")]
ROLES = "viewer, submitter, operator or admin."
AUDIT_ROWS = 50  # in a table


@user.command()
def login(
    server: Annotated[
        str | None,
        typer.Argument(metavar="URL", help="The server's address. Default: KEEPSTEP_SERVER."),
    ] = None,
    secret: Annotated[
        str | None,
        typer.Option("--token", help="Default: ask for it, or read it from standard input."),
    ] = None,
    certificate: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            dir_okay=False,
            help="Trust only this certificate, such as server.crt. Keep the file.",
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check a server's address and your token, and store both for later commands.

    They go into login.json in the state folder, which only you can read. KEEPSTEP_SERVER and
    KEEPSTEP_TOKEN still override them.
    """
    address = (server or os.environ.get("KEEPSTEP_SERVER", "")).rstrip("/")
    if not address:
        raise BadInput("is missing; run `keepstep user login https://your-server`", field="URL")
    if server and "://" not in address:
        raise BadInput(
            f"must start with https:// or http://; try `keepstep user login https://{address}`",
            field="URL",
        )
    if REMOTE_HTTP.match(address) and not as_json:
        show.print_remark(
            "warning: with http://, your token crosses the network in clear. "
            "Ask your admin for an https:// address"
        )
    secret = secret.strip() if secret else read_secret("Token")
    if not secret or not secret.isascii() or not secret.isprintable():
        raise BadInput(
            "is missing or has invalid characters; paste the whole token that your admin gave you",
            field="token",
        )
    # Without --certificate, keep trusting the one that the state folder has for this address.
    known_server = discovery.find_server(state_dir, address, secret)
    trusted_certificate = str(certificate.absolute()) if certificate else known_server.certificate
    # Try the address and the token before we store them.
    with closing(HttpTransport(address, secret, trusted_certificate)) as transport:
        me: User = transport.get("/me")
    discovery.store_login(discovery.state_folder(state_dir), address, secret, trusted_certificate)
    show.print_result(
        {**me, "server": address}, f"You are {_describe_user(me)} at {address}.", as_json
    )


@user.command()
def logout(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Forget the stored server and token. The token stays valid until it is revoked."""
    (discovery.state_folder(state_dir) / discovery.LOGIN_FILE).unlink(missing_ok=True)
    show.print_done("No login is stored now.", as_json)


def _describe_user(account: User) -> str:
    projects = ", ".join(account["projects"]).replace("*", "all projects")
    return f"{account['name']}, with the role {account['role']} in {projects}"


def _show_warning(changed: ChangedUser) -> None:
    warning = changed["warning"]
    if warning:
        show.print_remark(f"warning: {warning}")


@user.command("add")
def add_user(
    name: UserArgument,
    role: Annotated[str, typer.Option(help=ROLES)],
    projects: ProjectsOption = None,
    days: DaysOption = 365,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Add a user and print their first token, this one time. Without --project, they are in the
    project `default`.
    """
    client = connect(state_dir, reason)
    # The server creates unknown projects silently, so find out beforehand which ones are new.
    # "*" is not a project: it stands for all of them.
    existing_projects = {project["name"] for project in client.projects()}
    new_projects = set(projects or ()) - existing_projects - {"*"}
    added = client.add_user(name, role, projects or (), days)
    for project in sorted(new_projects):
        show.print_remark(
            f"project {project} is new, and has no quota yet; see `keepstep project set`"
        )
    _show_warning(added)
    if as_json:
        show.print_json(added)
        return
    show.print_facts(
        [
            ("user", _describe_user(added)),
            ("token", added["token"]),
            ("expires", show.format_time(added["expires_at"])),
        ]
    )
    show.print_remark(
        "KeepStep cannot show this token again. "
        f"The user enters it after `keepstep user login {client.address}`"
    )


@user.command("list")
def list_users(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List the users. The server's own token belongs to a further one, `admin`."""
    users = connect(state_dir).users()
    if as_json:
        show.print_json_items(users)
    else:
        show.print_table(
            ["NAME", "ROLE", "PROJECTS"],
            [[u["name"], u["role"], ", ".join(u["projects"])] for u in users],
        )


@user.command("set")
def set_user(
    name: UserArgument,
    role: Annotated[str | None, typer.Option(help=ROLES)] = None,
    projects: ProjectsOption = None,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Change a user's role, or replace their projects."""
    changed = connect(state_dir, reason).change_user(name, role, projects or ())
    _show_warning(changed)
    show.print_result(changed, f"The user is now {_describe_user(changed)}.", as_json)


@user.command("remove")
def remove_user(
    name: UserArgument,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Remove a user with their tokens and personal targets. Their jobs go on."""
    connect(state_dir, reason).remove_user(name)
    show.print_done(f"User {name} is removed.", as_json)


@token.command("add")
def add_token(
    name: Annotated[
        str, typer.Argument(help="What the token is for, such as laptop or ci.")
    ] = "unnamed",
    owner: Annotated[
        str | None, typer.Option("--user", help="For admins: whose token it is. Default: yours.")
    ] = None,
    days: DaysOption = 365,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Create a token and print it, this one time. Unless you are an admin, it expires no later than
    the one that you use now.
    """
    added = connect(state_dir, reason).add_token(name, owner, days)
    if as_json:
        show.print_json(added)
    else:
        show.print_facts(
            [
                ("id", added["id"]),
                ("token", added["token"]),
                ("expires", show.format_time(added["expires_at"])),
            ]
        )


@token.command("list")
def list_tokens(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """List your tokens. An admin sees those of all users."""
    tokens = connect(state_dir).tokens()
    if as_json:
        show.print_json_items(tokens)
    else:
        rows = [
            [
                record["id"],
                record["user"],
                record["name"],
                show.format_time(record["last_used_at"]),
                show.format_time(record["expires_at"]),
            ]
            for record in tokens
        ]
        show.print_table(["ID", "USER", "NAME", "LAST USED", "EXPIRES"], rows)


@token.command("revoke")
def revoke_token(
    token_id: Annotated[
        str, typer.Argument(metavar="ID", help="As in `keepstep user token list`.")
    ],
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """End a token at once, with its sessions and login links."""
    connect(state_dir, reason).revoke_token(token_id)
    show.print_done(f"Token {token_id} is revoked.", as_json)


@user.command()
def audit(
    who: Annotated[str | None, typer.Option("--user", help="Only changes by this user.")] = None,
    action: Annotated[
        str | None, typer.Option(help="Only this action, such as JobExec or LoginFailed.")
    ] = None,
    target: Annotated[
        str | None, typer.Option(help="Only changes to this job id, node, user or project.")
    ] = None,
    project: Annotated[str | None, typer.Option(help="Only changes in this project.")] = None,
    since: Annotated[
        str | None, typer.Option("--from", help="Only from this date or full hour on, in UTC.")
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(min=1, help=f"At most this many. Default: {AUDIT_ROWS} in a table, else all."),
    ] = None,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV.")] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show who changed what, when and why, newest first. Only for admins."""
    all_entries = connect(state_dir).audit(
        since, user=who, action=action, target=target, project=project
    )
    default_limit = None if as_json or as_csv else AUDIT_ROWS
    entries = list(islice(all_entries, limit or default_limit))
    if as_json:
        show.print_json_items(entries)
    elif as_csv:
        columns = [
            "id",
            "at",
            "user",
            "action",
            "target",
            "project",
            "reason",
            "detail",
            "address",
            "token_id",
            "status",
        ]
        show.print_csv(columns, ([dict(entry)[name] for name in columns] for entry in entries))
    else:
        rows = [
            [
                show.format_time(event["at"]),
                event["user"],
                event["action"],
                event["target"],
                event["status"],
                event["reason"],
                event["detail"],
            ]
            for event in entries
        ]
        show.print_table(
            ["AT", "USER", "ACTION", "TARGET", "STATUS", "REASON", "DETAIL"],
            rows,
            cut=("REASON", "DETAIL"),
        )


# Without any of them, Python would start a text browser.
DESKTOP_VARIABLES = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")


def open_pages(
    job: Annotated[
        str | None,
        typer.Argument(metavar="[JOB]", help="Job id or name. Default: the list of jobs."),
    ] = None,
    browser: Annotated[bool, typer.Option(help="Start a browser, or only print the link.")] = True,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Open the web pages in your browser, and sign in.

    Also prints the link, which works once within 5 minutes. With --json, no browser starts.

    Without JOB and without a server, it opens the newest run of `keepstep launch` in this folder.
    For a run that is not running, it serves the pages until you press Ctrl-C.
    """
    try:
        client = connect(state_dir, job=job)
    except ServerDown:
        runs = [run for run in find_runs(state_dir) if run.list_launches()]
        if job or not runs:
            raise
        newest = max(runs, key=lambda run: run.list_launches()[-1].stat().st_mtime)
        client = connect(newest.path)
    link = client.login_link("/jobs" if job is None else f"/jobs/{client.get(job)['id']}")
    if as_json:
        show.print_json({"url": link})
    else:
        show.print_remark("This link signs you in. It works once, within 5 minutes:")
        print(link)
    sys.stdout.flush()
    has_desktop = sys.platform != "linux" or any(os.environ.get(name) for name in DESKTOP_VARIABLES)
    if browser and has_desktop and not as_json:
        with suppress(OSError):  # the printed link still works
            _start_browser(link)
    if client.is_read_only:
        with suppress(KeyboardInterrupt):
            show.print_remark("This command serves the pages. To stop, press Ctrl-C.")
            threading.Event().wait()


def _start_browser(link: str) -> None:
    """Open the link in a browser, through a private file that redirects to it.

    In the browser's command line, other users could read the link and use it first.
    """
    path = user_cache_path("keepstep", ensure_exists=True) / "open.html"
    with open(
        path, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)
    ) as file:
        file.write(
            "<!doctype html><title>KeepStep</title>"
            f'<meta http-equiv="refresh" content="0; url={html.escape(link)}">'
        )
    webbrowser.open(path.as_uri())
