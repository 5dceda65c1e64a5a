"""The server's commands. ``keepstep`` finds them through the entry point ``keepstep.commands``."""

from collections.abc import Callable
from functools import wraps
from typing import Any

import typer

from keepstep.cli.commands.nodes import node
from keepstep.client.errors import ServerDown
from orchestrator.errors import Unavailable


def register(app: typer.Typer) -> None:
    """Add the server's commands to the ``keepstep`` command line."""
    from api.cli.commands import database, machine, server

    command: Callable[..., None]
    for command in (server.up, server.down, machine.join):
        app.command()(_explain_outages(command))
    # These two are hidden, because they are for Kubernetes and Slurm, which pass Ray's token
    # themselves.
    for command in (machine.head, machine.worker):
        app.command(hidden=True)(_explain_outages(command))
    for command in (server.doctor, server.demo):
        app.command()(_explain_outages(command))
    node.command()(machine.record)
    db = typer.Typer(help="Back up, restore, upgrade or check the database.", no_args_is_help=True)
    for command in (
        database.backup,
        database.restore,
        database.upgrade,
        database.check,
        database.release,
    ):
        db.command()(_explain_outages(command))
    app.add_typer(db, name="db")


def _explain_outages(command: Callable[..., None]) -> Callable[..., None]:
    """Turn an outage of Ray, the database or storage into an error that the command line
    can show.
    """

    @wraps(command)
    def run(*args: Any, **options: Any) -> None:
        try:
            command(*args, **options)
        except Unavailable as error:
            # With ``nothing_listens``, the message would add advice on how to start the server.
            raise ServerDown(str(error), nothing_listens=False) from error

    return run
