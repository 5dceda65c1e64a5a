"""The command `keepstep`.

Invariant: errors go to stderr, one line for each problem, or with --json as the REST API's problem object. A traceback is a bug.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import takewhile
from typing import Annotated

import typer

from api.cli import terminal
from api.cli.commands import browser, checkpoints, costs, jobs, machine, metrics, nodes, profiles, server, show, study, top, watch
from keepstep.client.errors import BadInput, ClientError, ServerDown, StillRunning
from orchestrator.errors import Unavailable

HELP = """Run training jobs on a cluster, and keep them going when processes, GPUs and nodes fail.

Commands find the server on this machine through --state-dir or KEEPSTEP_STATE_DIR. To use another server, set KEEPSTEP_SERVER and
KEEPSTEP_TOKEN. Exit code 2 means that the input was invalid, the server refused the
request, or it did not answer."""

app = typer.Typer(help=HELP, no_args_is_help=True, pretty_exceptions_enable=False, add_completion=False, rich_markup_mode=None)
COMMANDS: list[Callable[..., None]] = [
    server.up, server.api, server.reconciler, machine.head, machine.worker, server.down, jobs.submit, jobs.plan, jobs.ls, jobs.get,
    costs.ledger, costs.usage, watch.logs, watch.events, metrics.metrics, profiles.profile,
    watch.incidents, checkpoints.checkpoints, watch.attempts, watch.ranks, jobs.cancel, jobs.suspend, jobs.resume, jobs.retry,
    jobs.delete, jobs.wait, jobs.drill, nodes.nodes, top.top, server.doctor, machine.record, server.demo,
]  # fmt: skip
for command in COMMANDS:
    app.command()(command)
app.command("open")(browser.open_pages)
app.add_typer(nodes.node, name="node")
app.add_typer(study.study, name="study")
app.add_typer(server.db, name="db")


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
    as_json = "--json" in takewhile(lambda word: word != "--", sys.argv)
    try:
        sys.exit(app(standalone_mode=not as_json))
    except ClientError as error:
        _fail(error, as_json)
    except Unavailable as error:
        _fail(ServerDown(str(error), nothing_listens=False), as_json)
    except typer.TyperException as error:  # a wrong option or argument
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
