"""The real server ends by SIGKILL before and after each of its commits and calls to Ray, in every state of jobs, and is started again: no
job is harmed, none is there twice, none is lost, and what ended meanwhile has its true exit code and end time."""

import contextlib
import json
import random
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import psutil
import pytest

from tests.cluster.conftest import FINAL_STATES, SCRIPTS, Job, Server, kill, wait_for
from tests.cluster.crashing import CRASH_POINTS
from tests.machine_speed import stretch_by_load

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
CRASHING = Path(__file__).parents[1] / "crashing.py"
MAX_CONCURRENT_JOBS = 3  # jobs that run beside each other
END_TIME_TOLERANCE_S = 5.0  # tolerance for a job's reported end time, however late a server learns of the end


class TrackedJob:
    """A job, the actions applied to it, and what the server must report about it."""

    def __init__(self, job: Job, kind: str) -> None:
        self.job, self.kind = job, kind
        self.killed: list[int] = []  # pids of its rank
        self.cancelled = self.was_told_to_end = False
        self.suspended = 0  # how often that was asked for

    @property
    def notes(self) -> list[dict[str, Any]]:
        path = self.job.home / "work" / "lives-0"
        return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []

    @property
    def running(self) -> bool:
        notes = self.notes
        return bool(notes) and notes[-1]["what"] == "began" and notes[-1]["pid"] not in self.killed and psutil.pid_exists(notes[-1]["pid"])

    def kill_rank(self) -> None:
        pid = self.notes[-1]["pid"]
        with contextlib.suppress(ProcessLookupError):  # it has just been suspended
            kill(pid)
            self.killed.append(pid)

    def end(self) -> None:
        code = {"succeeds": 0, "fails": 7}[self.kind]
        (self.job.home / "work" / "enough").write_text(str(code))
        self.was_told_to_end = True

    def check(self) -> None:
        """Check that the server's final record matches the job's own notes."""
        job, notes, incidents = self.job.get(), self.notes, self.job.items("incidents")
        details = f"{job} {notes} {incidents} {self.job.items('events')}"
        assert not [note for note in notes if note["what"] == "beside another"], details
        began = [note["generation"] for note in notes if note["what"] == "began"]
        assert len(began) == len(set(began)), details
        ends = [note["at"] for note in notes if note["what"] == "ended"]
        if self.cancelled:
            assert job["state"] == "CANCELLED" or (job["state"] == "SUCCEEDED" and ends), details
        else:
            assert job["state"] == {"succeeds": "SUCCEEDED", "fails": "FAILED"}[self.kind], details
            assert 1 <= len(ends) <= job["attempt"] <= 1 + self.suspended, details
            assert job["started_at"] is None or job["started_at"] <= job["ended_at"], details  # None: it ended before it was seen to train
            assert job["generation"] == len(self.killed) or self.suspended, details
            assert -0.5 < unix_seconds(job["ended_at"]) - ends[-1] < stretch_by_load(END_TIME_TOLERANCE_S), details
        if job["state"] == "FAILED":
            assert (job["reason"], incidents[-1]["exit_code"]) == ("UserError", 7), details
        crashes = [incident for incident in incidents if incident["signal"] == 9]
        if self.cancelled or self.suspended:  # a rank that was to end all the same
            assert len(crashes) <= len(self.killed), details
        else:
            assert len(crashes) == len(self.killed), details
        assert len(self.job.messages("Queued", "submitted")) == 1, details


class CrashTrial:
    def __init__(self, server: Server, seed: int) -> None:
        self.server, self.rng = server, random.Random(seed)
        self.bundle = server.bundle({"train.py": (SCRIPTS / "lives.py").read_bytes()})
        self.tracked_jobs: list[TrackedJob] = []
        self.states: Counter[str] = Counter()
        self.unanswered: list[Callable[[], None]] = []

    def crash_at(self, moment: str, call: str) -> None:
        """Goes on with the work until the server has ended there; ends what it may end meanwhile; starts it again."""
        armed = self.server.state_dir / "armed"
        armed.write_text(f"{moment} {call} {self.rng.randint(1, 3)}")
        deadline = time.monotonic() + 40
        while (alive := self.server.process.poll() is None) and time.monotonic() < deadline:
            self._take_random_action()
        assert not alive, f"the server never came to be {moment} {call}: {self._states()} {armed.exists()}"
        self.states.update(set(self._states().values()))
        self._maybe_end_a_job()
        armed.unlink(missing_ok=True)
        self.server.up((sys.executable, str(CRASHING), str(self.server.state_dir)))
        unanswered, self.unanswered = self.unanswered, []
        for call in unanswered:
            call()

    def _take_random_action(self) -> None:
        """One of the things that bring the server to all of its points; a call that it does not live to answer is made again."""
        active = [tracked for tracked in self.tracked_jobs if not (tracked.cancelled or tracked.was_told_to_end)]
        running = [tracked for tracked in active if tracked.running]
        choices = (
            ["wait"] * 9
            + ["submit"] * 2 * (len(self._unfinished()) < MAX_CONCURRENT_JOBS)
            + ["end", "kill"] * 2 * bool(running)
            + ["cancel", "suspend", "resume"] * bool(active)
        )
        match self.rng.choice(choices):
            case "wait":
                time.sleep(0.1)
            case "submit":
                self._submit()
            case "cancel":
                self._cancel(self.rng.choice(active))
            case "suspend" | "resume" as verb:
                self._pause(self.rng.choice(active), verb)
            case what:
                tracked = self.rng.choice(running)
                tracked.kill_rank() if what == "kill" and not tracked.killed else tracked.end()

    def _maybe_end_a_job(self) -> None:
        """Sometimes end a job while no server runs, long before the next server learns of that."""
        running = [tracked for tracked in self.tracked_jobs if not (tracked.cancelled or tracked.was_told_to_end) and tracked.running]
        if running and self.rng.random() < 0.5:
            self.rng.choice(running).end()
            time.sleep(2 * END_TIME_TOLERANCE_S if self.rng.random() < 0.3 else 0.5)

    def _submit(self) -> None:
        kind = self.rng.choice(["succeeds", "succeeds", "fails"])
        body = {
            "name": "lives", "framework": "plain", "command": ["python", "train.py"], "bundle": self.bundle,
            "resources": {"cpus_per_node": 0.5, "memory_gb": 0.5}, "timeouts": {"grace_s": 1},
        }  # fmt: skip
        key = {"Idempotency-Key": uuid4().hex}

        def submit() -> None:
            answer = self.server.http.post("/api/v1/jobs", json=body, headers=key)
            assert answer.status_code in (200, 201), answer.text
            self.tracked_jobs.append(TrackedJob(Job(self.server, answer.json()["id"]), kind))

        self._send_or_retry_later(submit)

    def _cancel(self, tracked: TrackedJob) -> None:
        tracked.cancelled = True

        def cancel() -> None:
            answer = self.server.post(f"/jobs/{tracked.job.id}/cancel")
            assert answer.status_code in (200, 202, 409), answer.text

        self._send_or_retry_later(cancel)

    def _pause(self, tracked: TrackedJob, verb: str) -> None:
        tracked.suspended += verb == "suspend"

        def pause() -> None:
            answer = self.server.post(f"/jobs/{tracked.job.id}/{verb}")
            assert answer.status_code in (200, 202, 409), answer.text  # it may have ended meanwhile

        self._send_or_retry_later(pause)

    def _send_or_retry_later(self, call: Callable[[], None]) -> None:
        """Made again by the next server where this one does not live to answer."""
        try:
            call()
        except httpx.HTTPError:
            self.unanswered.append(call)

    def _unfinished(self) -> list[str]:
        return [job_id for job_id, state in self._states().items() if state not in FINAL_STATES]

    def _states(self) -> dict[str, str]:
        """As the database holds them, whether a server lives or not."""
        with sqlite3.connect(self.server.state_dir / "keepstep.db") as connection:
            found = dict(connection.execute("SELECT id, state FROM jobs").fetchall())
        connection.close()
        return {tracked.job.id: found[tracked.job.id] for tracked in self.tracked_jobs}

    def finish_and_check_jobs(self) -> None:
        """End all jobs, then check them."""
        for tracked in self.tracked_jobs:
            if tracked.suspended:
                self.server.post(f"/jobs/{tracked.job.id}/resume")
            if not (tracked.cancelled or tracked.was_told_to_end):
                wait_for("a rank lives", lambda tracked=tracked: tracked.running, 60)
                tracked.end()
        for tracked in self.tracked_jobs:
            tracked.job.wait(120)
        for tracked in self.tracked_jobs:
            tracked.check()
            tracked.job.assert_nothing_left()
        self.tracked_jobs.clear()
        wait_for("all is free again", lambda: all(n["free_cpus"] == n["cpus"] for n in self.server.get("/nodes")["items"]), 20)


def unix_seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.fixture
def crashing_server(server: Server) -> Iterator[Server]:
    server.kill()
    server.up((sys.executable, str(CRASHING), str(server.state_dir)))
    yield server
    (server.state_dir / "armed").unlink(missing_ok=True)
    server.kill()
    server.up()


def test_one_death_at_each_point_harms_no_job(crashing_server: Server) -> None:
    trial = CrashTrial(crashing_server, seed=1)
    for point in CRASH_POINTS:
        trial.crash_at(*point)
    trial.finish_and_check_jobs()


@pytest.mark.soak
@pytest.mark.timeout(7200)  # takes almost an hour on two slow cores
def test_two_hundred_deaths_at_all_points_harm_no_job(crashing_server: Server) -> None:
    trial = CrashTrial(crashing_server, seed=2)
    for number in range(200):
        trial.crash_at(*CRASH_POINTS[number % len(CRASH_POINTS)])
        if number % 20 == 19:
            trial.finish_and_check_jobs()
            print(f"{number + 1} deaths; the states of jobs at them: {dict(trial.states)}")
    assert set(trial.states) >= {
        "PENDING",
        "STARTING",
        "RUNNING",
        "RECOVERING",
        "SUSPENDED",
        "CANCELLING",
        "SUCCEEDED",
        "FAILED",
        "CANCELLED",
    }
