"""A server with local nodes that lasts for one command: `keepstep demo` or `keepstep doctor --gpu`.

Invariant: after an error, Ctrl-C or a timeout, everything that was started is stopped, and the
temporary state folder is removed. If something cannot be stopped, the folder stays, so that
`keepstep down` can stop the rest.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from api.server_record import STOP_S
from keepstep.client.client import FINAL, Client
from keepstep.client.discovery import read_stored_token
from keepstep.schemas import Job

KEEPSTEP = (sys.executable, "-P", "-m", "keepstep.cli.main")
DOWN_S = 120  # a process that hangs in a GPU's driver survives SIGKILL
STALL_LIMIT_S = 240  # without a new step, or new bytes of a checkpoint
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
SERVER_SETTINGS = (
    "SERVER",
    "TOKEN",
    "HOST",
    "DATABASE_URL",
    "RAY_ADDRESS",
    "STORAGE",
    "WEBHOOK_URL",
    "TLS_CERTIFICATE",
    "TLS_KEY",
)


class TemporaryServerError(Exception):
    """The server did not start or stop. The text says why, and what to do."""


@contextmanager
def time_limit(seconds: int) -> Iterator[None]:
    """Treat SIGTERM and a closed terminal like Ctrl-C, and raise TimeoutError after ``seconds``."""

    def raise_interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def raise_timeout(*_: object) -> None:
        raise TimeoutError(f"it did not finish within {seconds} s")

    handlers = {
        signal.SIGTERM: raise_interrupt,
        signal.SIGHUP: raise_interrupt,
        signal.SIGALRM: raise_timeout,
    }
    previous_handlers = {
        number: signal.signal(number, handler) for number, handler in handlers.items()
    }
    signal.alarm(seconds)
    try:
        yield
    finally:
        signal.alarm(0)
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextmanager
def temporary_server(folder: Path, *options: str) -> Iterator[Client]:
    """Run `keepstep up` with ``options`` on a free port, and `keepstep down` at the end.

    Raises TemporaryServerError.
    """
    for name in SERVER_SETTINGS:  # they may belong to a real server, which we must not touch
        os.environ.pop(f"KEEPSTEP_{name}", None)
    command = [*KEEPSTEP, "up", *options, "--port", "0", "--json", "--state-dir", str(folder)]
    with (folder / "up.log").open("w+") as log:
        # In its own session, so that Ctrl-C reaches only this process, which then shuts down in
        # order.
        server = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=log, text=True, start_new_session=True
        )
        try:
            assert server.stdout is not None
            # The server prints one line of JSON when it is ready. If it exits before, the line is
            # empty.
            ready_line = server.stdout.readline()
            token = read_stored_token(folder)
            if not ready_line or token is None:
                log.seek(0)
                raise TemporaryServerError(
                    f"the server did not start: {log.read()[-2000:].strip()}. "
                    "`keepstep doctor` checks what it needs"
                )
            with Client(json.loads(ready_line)["address"], token) as client:
                yield client
        finally:
            _stop_server(server, folder)


def follow_job(client: Client, job_id: str, poll_s: float) -> Iterator[Job]:
    """Yield the job every ``poll_s`` seconds. The last one has ended or stalled."""
    first_seen_at: dict[str, float] = {}  # by progress
    while True:
        yield (job := client.get(job_id))
        progress = f"{job['step']} {job['checkpoint_progress']}"
        stalled_s = time.monotonic() - first_seen_at.setdefault(progress, time.monotonic())
        if job["state"] in FINAL or stalled_s > STALL_LIMIT_S:
            return
        time.sleep(poll_s)


def find_job_problem(job: Job) -> str | None:
    """Return why the last job from ``follow_job`` has not succeeded, or None."""
    if job["state"] == "SUCCEEDED":
        return None
    outcome = "ended" if job["state"] in FINAL else f"made no progress for {STALL_LIMIT_S} s"
    return f"the job {outcome}, as {job['state']}: {job['message']}"


def _stop_server(server: subprocess.Popen[str], folder: Path) -> None:
    """Stop the server and its cluster, and remove the state folder."""
    # Neither the time limit nor another Ctrl-C may interrupt the shutdown.
    signal.alarm(0)
    previous_handlers = [signal.signal(number, signal.SIG_IGN) for number in STOP_SIGNALS]
    try:
        server.terminate()  # first, because `keepstep down` refuses while a server is starting
        with suppress(subprocess.TimeoutExpired):
            server.wait(STOP_S)
        server.kill()
        server.wait()
        # The Ray cluster outlives its server, so it needs this command.
        command = [*KEEPSTEP, "down", "--force", "--state-dir", str(folder)]
        subprocess.run(command, capture_output=True, check=True, timeout=DOWN_S)
        shutil.rmtree(folder)
    except subprocess.SubprocessError as error:
        raise TemporaryServerError(
            f"the cluster did not stop. Run `keepstep down --force --state-dir {folder}`. "
            "If that hangs, reboot the machine"
        ) from error
    finally:
        for number, handler in zip(STOP_SIGNALS, previous_handlers, strict=True):
            signal.signal(number, handler)
