"""Commands that wait for a job or follow it survive a short database outage, and still see the job end."""

import os
import subprocess
import sys
import time

import pytest

from tests.api.conftest import Running


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("command", "ready_text", "failed_requests", "code", "last_line"),
    [
        (["wait"], "is suspended; still waiting", 5, 3, "CANCELLED: "),  # the client tries a request four times before it gives up
        (["events", "-f"], "suspended the job", 3, 0, "Cancelled: "),
        (["logs", "-f"], "suspended on request", 3, 0, "CANCELLED: "),
    ],
)
def test_waiting_and_following_survive_a_database_outage(
    server: Running, caplog: pytest.LogCaptureFixture, command: list[str], ready_text: str, failed_requests: int, code: int, last_line: str
) -> None:
    job = server.submit()["id"]
    server.http.post(f"/api/v1/jobs/{job}/suspend")
    server.control.reconciler.once()
    process = subprocess.Popen(
        [sys.executable, "-m", "keepstep.cli.main", *command, job],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=os.environ,
    )
    assert process.stdout is not None
    while ready_text not in (line := process.stdout.readline()):
        assert line, "it ended too soon"
    before = server.control.services.health.database_failures()
    with server.without_database():
        while server.control.services.health.database_failures() < before + failed_requests:
            assert process.poll() is None, process.stdout.read()
            time.sleep(0.01)
    server.http.post(f"/api/v1/jobs/{job}/cancel")
    server.control.reconciler.once()
    said = process.communicate(timeout=60)[0]
    assert process.returncode == code, said
    assert last_line in said.splitlines()[-1]
    assert [record for record in caplog.records if record.exc_info] == []
