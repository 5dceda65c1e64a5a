"""Serves a run of `keepstep launch` that is not live, for reading. It has no cluster.

``python -m api.server.ended_run FOLDER`` prints one line: its address and token, or an error. It
ends when its standard input has a line or closes, so it never outlives its parent.

Invariant: it writes and locks nothing in the run's folder. It works on a copy of the database.
"""

import os
import re
import secrets
import signal
import socket
import sys
import threading
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NoReturn

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from api.http.errors import problem_response
from api.security.auth import READ_METHODS
from api.server.app import create_app
from api.server.serve import build_uvicorn_config
from keepstep.client.errors import SettingsError
from keepstep.client.run_folders import DATABASE, RunFolder
from orchestrator.bootstrap import ControlPlane, assemble_control_plane
from orchestrator.database.engine import open_engine
from orchestrator.database.leases import forget_cluster, take_lease
from orchestrator.database.schema import SchemaMismatchError, upgrade_schema
from orchestrator.errors import Unavailable
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.group_spec import build_storage_layout
from orchestrator.jobs.service.inventory import InventoryUpdater, forget_other_jobs, list_all_jobs
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.checkpoints import StoredCheckpoints
from workers.contract.messages import Outcome, RankState
from workers.system.clock import SteadyClock

# These are not reads, but change nothing in the run.
HARMLESS_PATHS = re.compile(
    r"/login|/logout|/api/v1/(login-links|jobs/[^/]+/checkpoints/.+/verify)"
)
READ_ONLY = "this run is not running, so you can only read it. To continue it, launch it again"


class NoCluster:
    """Stands in for all backends."""

    def __getattr__(self, _name: str) -> Any:
        return self._refuse

    def _refuse(self, *_: object) -> NoReturn:
        raise Unavailable(READ_ONLY)


def open_copy(run: RunFolder, folder: Path) -> ControlPlane:
    """Copy the run's database into ``folder``, and return a server's parts on that copy."""
    run.copy_database(folder)
    engine = open_engine(f"sqlite:///{folder / DATABASE}")
    upgrade_schema(engine)
    forget_cluster(engine)
    lease = take_lease(engine, cluster="")
    store = SqlStore(engine)
    store.set_storage(str(run.path), before=store.storage())  # the folder may have moved
    _catch_up(store, run, lease.fence)
    cluster: Any = NoCluster()
    control = assemble_control_plane(
        store,
        cluster,
        cluster,
        SteadyClock(),
        str(run.path),
        threading.Event(),
        lease,
        lambda _: (),
    )
    return replace(control, services=replace(control.services, is_read_only=True))


def _catch_up(store: SqlStore, run: RunFolder, fence: int) -> None:
    """Record what the run's last server could not: deletions, interruptions and checkpoints."""
    layout = build_storage_layout(str(run.path))
    inventory = InventoryUpdater(store, StoredCheckpoints(), layout.folder_of)
    listed_jobs = {job["id"]: job for job in run.list_jobs()}
    forget_other_jobs(store, listed_jobs)
    _, attempts = store.open_jobs()
    for job in list_all_jobs(store):
        listed = listed_jobs[job.id]
        if listed["is_interrupted"] or not job.state.final:
            attempt = attempts.get(job.id)
            if attempt and attempt.state is not AttemptState.ENDED:
                attempt = replace(
                    attempt,
                    state=AttemptState.ENDED,
                    outcome=attempt.outcome or Outcome.LOST,
                    ranks=tuple(replace(rank, state=RankState.EXITED) for rank in attempt.ranks),
                    ended_at=attempt.ended_at or run.read_heartbeat(),
                )
            stopped = replace(
                job,
                state=JobState(listed["state"]),
                reason=listed["reason"],
                message=listed["message"],
                unreachable_since=None,
                saving=None,
            )
            store.save_update(JobUpdate(stopped, attempt), fence)
            inventory.refresh_after_attempt(job.id)


def refuse_changes(app: ASGIApp) -> ASGIApp:
    async def answer(scope: Scope, receive: Receive, send: Send) -> None:
        is_allowed = scope["method"] in READ_METHODS or HARMLESS_PATHS.fullmatch(scope["path"])
        responder = app if is_allowed else problem_response(409, "job_not_running", READ_ONLY)
        await responder(scope, receive, send)

    return answer


def serve_until_input(run: RunFolder, folder: Path) -> None:
    token = secrets.token_urlsafe(32)
    app = refuse_changes(create_app(open_copy(run, folder), token))
    # asyncio turns Nagle's algorithm off only for sockets that name their protocol.
    listener = socket.socket(proto=socket.IPPROTO_TCP)
    listener.bind(("127.0.0.1", 0))
    listener.listen()
    server = uvicorn.Server(build_uvicorn_config(app, lifespan="off"))
    threading.Thread(target=server.run, args=([listener],), daemon=True).start()
    print(f"http://127.0.0.1:{listener.getsockname()[1]} {token}", flush=True)
    sys.stdin.readline()


def main() -> NoReturn:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        suppress(KeyboardInterrupt, BrokenPipeError),
        TemporaryDirectory(prefix="keepstep-run-", ignore_cleanup_errors=True) as folder,
    ):
        try:
            serve_until_input(RunFolder(Path(sys.argv[1])), Path(folder))
        except (OSError, SchemaMismatchError, SettingsError, Unavailable) as error:
            print(error, flush=True)
    os._exit(0)  # our parent waits, and an orderly exit is slow


if __name__ == "__main__":
    main()
