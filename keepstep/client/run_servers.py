"""Finds the runs of `keepstep launch` that a command means, and a server for each.

A live run has its own. Any other gets a read-only one in a child process.

Invariant: a run's token goes only to its pinned certificate, or to its process on this machine.
"""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import time
import weakref
from importlib.util import find_spec
from pathlib import Path

from keepstep.client.discovery import ServerAddress, read_server_record, state_folder
from keepstep.client.errors import ServerDown, SettingsError
from keepstep.client.run_folders import FRESH_S, RUNS_FOLDER, RunFolder, list_runs
from keepstep.system.nfs import revalidate

POLL_S = 0.2
TRY_AGAIN = f"try again in {FRESH_S:g} s, or run this command on the machine that trains"


def find_named_run(state_dir: Path | str | None, address: str | None = None) -> RunFolder | None:
    """Return the run that is given as the state folder, unless an address names a server."""
    folder = state_folder(state_dir)
    has_address = address or os.environ.get("KEEPSTEP_SERVER")
    return RunFolder(folder) if not has_address and os.path.isdir(folder / "launches") else None


def find_runs(state_dir: Path | None) -> list[RunFolder]:
    """Return the runs in the state folder if the user names one, else those in `./.keepstep`."""
    if run := find_named_run(state_dir):
        return [run]
    if os.environ.get("KEEPSTEP_SERVER"):
        return []
    if state_dir or os.environ.get("KEEPSTEP_STATE_DIR"):
        return list_runs(state_folder(state_dir))
    try:
        # In a folder such as /tmp, another user could plant a run that leads to their server.
        is_planted = os.lstat(RUNS_FOLDER).st_uid != os.getuid() and (
            os.stat(".").st_mode & stat.S_IWOTH
        )
    except OSError:
        return []
    return [] if is_planted else list_runs(Path(RUNS_FOLDER).absolute())


def find_live_server(run: RunFolder) -> ServerAddress | None:
    """Return the server of the run's launch, or None if the run is not live. Raises ServerDown."""
    # A launch has no server while it starts and ends, and looks live for a while after a kill.
    deadline = time.monotonic() + FRESH_S + 1
    while run.is_live():
        launch = run.list_launches()[-1]
        record = read_server_record(revalidate(launch / "server.json").parent)
        if record and record.certificate:
            # This machine may have mounted the folder at another path.
            certificate = revalidate(launch / Path(record.certificate).name)
            return ServerAddress(record.address, record.token, str(certificate))
        if record and record.is_running:
            return ServerAddress(record.address, record.token)
        if time.monotonic() > deadline:
            raise ServerDown(
                f"the run {run.path.name} is starting, or cannot be reached from this machine",
                remedy=TRY_AGAIN,
            )
        time.sleep(POLL_S)
    return None


class EndedRunServer:
    """A child process that serves a run as long as this object and this process exist.

    Raises SettingsError.
    """

    def __init__(self, run: RunFolder) -> None:
        if sys.version_info < (3, 14) or find_spec("orchestrator") is None:
            raise SettingsError(
                f"{run.path.name} is not running, and reading it needs keepstep[server]; "
                "use the installation that has `keepstep launch`"
            )
        self.launches = run.list_launches()
        process = subprocess.Popen(
            # The user's PYTHONPATH may be for another Python.
            [sys.executable, "-E", "-P", "-m", "api.server.ended_run", run.path],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Ctrl-C is for us alone
        )
        weakref.finalize(self, process.communicate, "\n")
        assert process.stdout is not None
        answer = process.stdout.readline().strip()
        if not answer.startswith("http://"):
            raise SettingsError(f"cannot read the run {run.path}: {answer or 'its server crashed'}")
        self.address = ServerAddress(*answer.split())
