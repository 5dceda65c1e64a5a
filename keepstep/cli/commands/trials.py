"""Runs the trials of a study as jobs, and cancels them if the study ends early."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.cli.commands import show
from keepstep.cli.commands.options import connect
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ApiError, ServerDown, StillRunning
from keepstep.client.trials import trial_spec

if TYPE_CHECKING:
    from keepstep.client.answers import Job
    from keepstep.client.job_file import JobFile

CHECK_S = 0.25


class Trials:
    """The trials of one study. ``jobs`` has them by variant."""

    def __init__(self, client: Client, file: JobFile) -> None:
        self.client, self._file = client, file
        self.jobs: dict[str, Job] = {}
        self._submitting = self._interrupted = False

    def submit(self, variant: str, **trial: Any) -> Job:
        """Submit a trial. ``trial``: that section of its spec."""
        self._submitting = True
        try:
            job = self.jobs[variant] = self.client.submit(replace(self._file, spec=trial_spec(self._file.spec, variant, **trial)))
        finally:
            self._submitting = False
        if self._interrupted:
            raise KeyboardInterrupt
        if (origin := job["origin"]) and origin["job_id"]:  # the other job may write newer checkpoints meanwhile
            self._file = replace(self._file, spec={**self._file.spec, "start_from": {"job": origin["job_id"], "step": origin["step"]}})
        if inputs := job["spec"].get("inputs"):  # a newer job may take the name of the one whose output it reads
            self._file = replace(self._file, spec={**self._file.spec, "inputs": inputs})
        return job

    def interrupt(self) -> None:
        """Raise KeyboardInterrupt, but not before we know the id of a job that is being submitted."""
        self._interrupted = True
        if not self._submitting:
            raise KeyboardInterrupt

    def wait(self, job: Job, act: Callable[[Job], None] = lambda job: None) -> Job | None:
        """Return the ended job, and call ``act`` until then. Return None if it reports no step: only ``run.step`` ends a trial."""
        state, silent_s = "", 0.0
        while silent_s < job["spec"]["timeouts"]["start_s"]:
            if job["state"] != state:
                state = job["state"]
                show.remark(f"{job['name']} ({job['id']}): {state}")
            try:
                return self.client.wait(job, timeout=CHECK_S)
            except StillRunning as still:
                job = still.job
            try:
                act(job)
            except ServerDown:
                continue
            silent_s = silent_s + CHECK_S if job["state"] == "RUNNING" and not job["step"] else 0.0
        return None

    def cancel(self) -> None:
        for job in self.jobs.values():
            try:
                self.client.cancel(job["id"], force=True)
            except ApiError:
                if self.client.get(job["id"])["state"] not in FINAL:  # asking first would race with its end
                    raise


@contextmanager
def trials_of(file: Path, state_dir: Path | None) -> Iterator[Trials]:
    """Yield the trials of a job file, and cancel them at the end. Treat SIGTERM and a closed terminal like Ctrl-C, except under nohup."""
    from keepstep.client import job_file

    read, client = job_file.read(file), connect(state_dir)
    client.plan(read)  # errors then name the user's fields, not our changes
    trials = Trials(client, read)
    handled = [number for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is not signal.SIG_IGN]

    def interrupt_once(*_: object) -> None:
        for number in handled:
            signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C would leave the jobs running
        trials.interrupt()

    before = {number: signal.signal(number, interrupt_once) for number in handled}
    try:
        yield trials
    finally:
        trials.cancel()
        for number, handler in before.items():
            signal.signal(number, handler)


def job_step(job: Job, steps: int) -> int:
    """Return the job's step after ``steps`` of the trial."""
    return steps + (job["origin"]["step"] if job["origin"] else 0)


def failure(job: Job) -> str | None:
    """Return why an ended trial is of no use, or None. A shell script may fail after the last step, because the trial's end skips code."""
    if job["state"] == "SUCCEEDED" or (
        job["state"] == "FAILED" and (job["best_step"] or 0) >= job_step(job, job["spec"]["trial"]["steps"])
    ):
        return None
    return f"{job['name']} ended as {job['state']}: {job['message'].rstrip('.')}. Run `keepstep get {job['id']}` for more."
