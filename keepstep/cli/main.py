"""The command `keepstep`.

Invariant: errors go to stderr, one line for each problem, or with --json as the REST API's problem object. A traceback is a bug.
"""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Callable
from copy import copy
from functools import cache
from itertools import takewhile
from typing import Annotated, Any

import typer

from keepstep.cli import terminal
from keepstep.cli.commands import (
    browser,
    checkpoints,
    costs,
    files,
    jobs,
    live,
    metrics,
    nodes,
    people,
    profiles,
    projects,
    reports,
    run,
    show,
    study,
    targets,
    top,
    uploads,
    watch,
)
from keepstep.cli.program_arguments import ProgramCommand
from keepstep.cli.sections import SectionedGroup
from keepstep.client.errors import BadInput, ClientError, StillRunning

HELP = """Run training jobs on a cluster, and keep them going when processes, GPUs and nodes fail.

Commands find the server on this machine through --state-dir or KEEPSTEP_STATE_DIR. To use another server, run `keepstep login`, or
set KEEPSTEP_SERVER and KEEPSTEP_TOKEN. Exit code 2 means that the input was invalid, the server refused the
request, or it did not answer.

The commands that run a server or a node come with keepstep[server]."""

# A wrong option or argument. Depending on its version, typer takes this class from click or has its own.
UsageError: Any = typer.BadParameter.__base__

app = typer.Typer(
    cls=SectionedGroup,
    help=HELP,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    add_completion=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
COMMANDS: list[Callable[..., None]] = [
    jobs.submit, jobs.plan, jobs.ls, jobs.get, costs.usage, watch.logs, watch.events, metrics.metrics, profiles.profile,
    watch.incidents, checkpoints.checkpoints, jobs.cancel, jobs.suspend, jobs.resume, jobs.retry,
    jobs.delete, jobs.wait, jobs.drill, top.top, live.stacks, uploads.upload, files.files, files.download,
    people.login, people.logout, people.audit, reports.report,
]  # fmt: skip
HIDDEN_ALIASES: list[Callable[..., None]] = [costs.ledger, watch.attempts, watch.ranks, nodes.nodes]  # their names in release 0.2
SERVER_COMMANDS = ("up", "down", "api", "reconciler", "join", "head", "worker", "doctor", "record", "demo", "db")
for command in COMMANDS:
    app.command(command.__name__)(command)
for command in HIDDEN_ALIASES:
    app.command(command.__name__, hidden=True)(command)
app.command("run", cls=ProgramCommand)(run.run)
app.command("exec", cls=ProgramCommand)(live.exec_command)
app.command("set")(jobs.set_job)
app.command("open")(browser.open_pages)
app.add_typer(nodes.node, name="node")
app.add_typer(people.user, name="user")
app.add_typer(people.token, name="token")
app.add_typer(projects.project, name="project")
app.add_typer(targets.target, name="target")
app.add_typer(study.study, name="study")


@cache
def add_server_commands() -> bool:
    """Add the commands of keepstep[server] to ``app``. Return False if it is not installed."""
    from importlib.metadata import entry_points

    found = entry_points(group="keepstep.commands")
    for entry in found:
        entry.load()(app)
    return bool(found)


def _choose_app(word: str) -> typer.Typer:
    """Return an app for the first word. Building all commands takes a tenth of a second, and so does the search for the server's."""
    narrowed = copy(app)
    narrowed.registered_commands = [command for command in app.registered_commands if command.name == word]
    narrowed.registered_groups = [group for group in app.registered_groups if group.name == word]
    if narrowed.registered_commands or narrowed.registered_groups:
        return narrowed
    if not add_server_commands() and word in SERVER_COMMANDS:
        raise BadInput(f"`keepstep {word}` needs the server, but this environment has only the client. Install keepstep[server]")
    return app


def _print_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        print(f"keepstep {version('keepstep')}")
        raise typer.Exit


@app.callback()
def _main(
    _version: Annotated[bool, typer.Option("--version", help="Print the version.", callback=_print_version, is_eager=True)] = False,
) -> None:
    pass


def main() -> None:
    """Run the command line and exit with its code."""
    terminal.guard()
    atexit.register(gc.freeze)  # or Python would scan all modules for garbage when it exits
    as_json = "--json" in takewhile(lambda word: word != "--", sys.argv)
    try:
        chosen = _choose_app("".join(sys.argv[1:2]))
        sys.exit(chosen(standalone_mode=not as_json))
    except ClientError as error:
        _fail(error, as_json)
    except UsageError as error:
        option = getattr(error, "param", None)  # of a value that cannot be used
        _fail(BadInput(f"{option.opts[0]}: {error.message}" if option and error.message else error.format_message()), as_json)
    except OSError as error:
        _fail(BadInput(f"{error.filename}: {error.strerror}" if error.filename else str(error)), as_json)


def _fail(error: ClientError, as_json: bool) -> None:
    if as_json:
        show.as_json(error.problem, sys.stderr)
    else:
        for line in error.lines:
            show.remark(f"error: {line}")
    sys.exit(show.TIMED_OUT if isinstance(error, StillRunning) else show.BAD_INPUT)


if __name__ == "__main__":
    main()
