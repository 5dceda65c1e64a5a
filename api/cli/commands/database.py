"""The commands `keepstep db upgrade`, `check`, `backup`, `restore` and `release`."""

import signal
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from api.cli.commands.server import load_settings
from keepstep.cli import show
from keepstep.cli.commands.options import AsJson, StateDir
from orchestrator.errors import Locked
from orchestrator.state_folder import prepare_state_dir


def upgrade(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Upgrade the database schema to this version of KeepStep."""
    from orchestrator import maintenance

    settings = load_settings(state_dir)
    prepare_state_dir(settings.state_dir)
    revision = maintenance.upgrade_database(settings)
    sentence = (
        "the database is already up to date"
        if revision is None
        else f"upgraded the database to {revision}"
    )
    show.print_result({"upgraded_to": revision}, sentence, as_json)


def check(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Compare the tables with the schema of this version. This changes nothing. Exit code 1 means
    that they differ.
    """
    from orchestrator import maintenance

    differences = maintenance.find_database_drift(load_settings(state_dir))
    show.print_result(
        {"differences": differences},
        "\n".join(differences) or "the tables match this version",
        as_json,
    )
    if differences:
        raise typer.Exit(1)


def backup(
    file: Annotated[Path, typer.Argument(help="The new file.")],
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Copy the database into one file, while the server runs. The files of jobs and the key for
    their secrets are not part of it.
    """
    from orchestrator import backups

    _clean_up_on_sigterm()
    rows = backups.back_up_database(load_settings(state_dir), file)
    show.print_result({"file": str(file), "rows": rows}, f"wrote {rows:,} rows to {file}", as_json)


def restore(
    file: Annotated[
        Path,
        typer.Argument(help="A file that `keepstep db backup` wrote, in this or an older version."),
    ],
    force: Annotated[
        bool,
        typer.Option("--force", help="Replace an existing SQLite database. The old file is kept."),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Replace the database with a backup. Stop the server first. PostgreSQL must be empty.

    The backup may come from either kind of database. Jobs that were active in it continue from
    their newest checkpoints.
    """
    from orchestrator import backups, maintenance
    from orchestrator.settings import secrets_keys

    settings = load_settings(state_dir)
    prepare_state_dir(settings.state_dir)
    _clean_up_on_sigterm()
    restored, old_database = backups.restore_database(settings, file, force)
    try:
        # A backup lacks the key for the jobs' secrets, so warn if our key cannot decrypt them.
        maintenance.try_secrets(settings, secrets_keys(settings, make=False))
    except Locked as error:
        show.print_remark(f"warning: {error}")
    if as_json:
        show.print_json(asdict(restored) | {"previous": old_database})
        return
    show.print_line(
        f"restored {file}"
        + (f"; the old database is now in {old_database}" if old_database else "")
    )
    if restored.continuing:
        show.print_line(
            "These jobs continue when a server starts, even if you stopped them after the "
            f"backup: {', '.join(restored.continuing)}"
        )
    if restored.missing:
        show.print_line(
            "The folders of these jobs are gone. "
            f"Active ones get suspended: {', '.join(restored.missing)}"
        )
    if restored.unknown:
        show.print_line(
            "These jobs are not in the backup. "
            f"A server ends them if they run, and their folders stay: {', '.join(restored.unknown)}"
        )
    for job_id, problem in restored.unreadable.items():
        show.print_remark(
            f"warning: job {job_id} may lack the checkpoints and pins since the backup: {problem}"
        )


def _clean_up_on_sigterm() -> None:
    """Turn SIGTERM into SystemExit, so that ``finally`` blocks still run."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))


def release(as_json: AsJson = False, state_dir: StateDir = None) -> None:
    """Let a server on another Ray cluster take over. Use this only if the old cluster is gone for
    good.

    Jobs that ran there start again.
    """
    from orchestrator import maintenance

    cluster = maintenance.release_cluster(load_settings(state_dir))
    if as_json:
        show.print_json({"cluster": cluster or None})
    elif cluster:
        show.print_line(
            f"KeepStep now treats the cluster {cluster} as gone; jobs that ran there start again"
        )
    else:
        show.print_line("the database names no cluster")
