"""precision: compare a short training in mixed precision with the same one in fp32."""

from __future__ import annotations

import math
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Annotated

import typer

from api.cli.commands import show
from api.cli.commands.options import AsJson, SpecFile, StateDir, connect
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ApiError, BadInput, StillRunning
from keepstep.client.precision import FLOOR, Comparison, Curve, compare, percent, trial_spec
from keepstep.reasons import EventReason

if TYPE_CHECKING:
    from keepstep.client.answers import Job

EXIT_CODES = {"agree": 0, "differ": 1, "unknown": 3}
ROWS = 10
CHECK_S = 1.0


def precision(
    file: SpecFile,
    steps: Annotated[int, typer.Option(min=1, max=100_000, help="Steps of each run.")] = 200,
    tolerance: Annotated[float, typer.Option(help="Largest allowed difference between means of 10 steps, in percent.")] = 2.0,
    metric: Annotated[str, typer.Option(help="The metric of `run.step` to compare.")] = "loss",
    seed: Annotated[int, typer.Option(min=0, max=2**32 - 1, help="The seed that `keepstep.start` sets in both runs.")] = 0,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check that a job learns as well in mixed precision as in fp32.

    Runs the first steps of the job twice: as it is, and without autocast or Keras's mixed policies. Ctrl-C cancels both runs.

    Exit codes: 0 the curves agree; 1 they differ; 3 they cannot be compared; 2 not accepted.
    """
    from keepstep.client import job_file

    if not 0 < tolerance <= 100:
        raise BadInput(f"--tolerance: {tolerance:g} must be a percentage above 0, up to 100; try 2")
    read, client = job_file.read(file), connect(state_dir)
    client.plan(read)  # errors then name the user's fields, not our changes
    with _temporary_jobs(client) as jobs:
        for fp32 in (True, False):
            jobs.append(client.submit(replace(read, spec=trial_spec(read.spec, steps, seed, fp32))))
        result = _compare_jobs(client, jobs, metric, tolerance / 100)
    if as_json:
        show.as_json(
            asdict(result) | {"metric": metric, "tolerance": tolerance / 100, "fp32_job": jobs[0]["id"], "mixed_job": jobs[1]["id"]}
        )
    else:
        _print(result)
    raise typer.Exit(EXIT_CODES[result.verdict])


@contextmanager
def _temporary_jobs(client: Client) -> Iterator[list[Job]]:
    """Yield a list of jobs to cancel at the end. Treat SIGTERM and a closed terminal like Ctrl-C, except under nohup."""
    jobs: list[Job] = []
    handled = [number for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is not signal.SIG_IGN]

    def interrupt_once(*_: object) -> None:
        for number in handled:
            signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C would leave the jobs running
        raise KeyboardInterrupt

    before = {number: signal.signal(number, interrupt_once) for number in handled}
    try:
        yield jobs
    finally:
        for job in jobs:
            try:
                client.cancel(job["id"], force=True)
            except ApiError:
                if client.get(job["id"])["state"] not in FINAL:  # asking first would race with its end
                    raise
        for number, handler in before.items():
            signal.signal(number, handler)


def _compare_jobs(client: Client, jobs: Sequence[Job], metric: str, tolerance: float) -> Comparison:
    curves = []
    for job in jobs:
        if (ended := _wait(client, job)) is None:
            return Comparison("unknown", f"{job['name']} reported no metric within timeouts.start_s. Call `run.step`, or add our callback.")
        if ended["state"] != "SUCCEEDED":
            return Comparison("unknown", f"{job['name']} ended as {ended['state']}. Run `keepstep get {job['id']}` to see why.")
        curves.append(_curve(client, job["id"], metric))
        if not curves[-1]:
            known = ", ".join(each["name"] for each in client.metrics(job["id"])[:10])
            remedy = f"Set --metric to one that it has: {known}." if known else "Pass it to `run.step`."
            return Comparison("unknown", f"{job['name']} reported no metric {metric!r}. {remedy}")
        for event in client.events(job["id"]):
            if event["reason"] == EventReason.FP32_NOT_FORCED:
                return Comparison("unknown", f"{event['message']}.")
    return compare(curves[0], curves[1], tolerance)


def _wait(client: Client, job: Job) -> Job | None:
    """Return the ended job, or None if it reports nothing. Only ``run.step`` ends a trial, so that job would train to its end."""
    state, silent_s = "", 0.0
    while silent_s < job["spec"]["timeouts"]["start_s"]:
        if job["state"] != state:
            state = job["state"]
            show.remark(f"{job['name']} ({job['id']}): {state}")
        try:
            return client.wait(job, timeout=CHECK_S)
        except StillRunning as still:
            job = still.job
        silent_s = silent_s + CHECK_S if job["state"] == "RUNNING" and not job["metrics"] else 0.0
    return None


def _curve(client: Client, job_id: str, metric: str) -> Curve:
    points = (point for piece in client.metric_values(job_id, [metric]) for point in piece["points"])
    return {step: math.nan if value is None else value for step, _, value, _, _ in points}


def _print(result: Comparison) -> None:
    """Print about ROWS windows, always with the last one, the worst one, and the one where the curves part."""
    if windows := result.windows:
        every = math.ceil(len(windows) / ROWS)
        always = (windows[-1], max(windows, key=lambda window: window.difference or 0.0))
        shown = [one for number, one in enumerate(windows, 1) if number % every == 0 or one in always or one.first_step == result.parts_at]
        rows = [[f"{one.first_step}-{one.last_step}", one.fp32, one.mixed, percent(one.difference)] for one in shown]
        show.table(["STEPS", "FP32", "MIXED", "DIFFERENCE"], rows)
        if any(abs(one.fp32) < FLOOR * abs(windows[0].fp32) for one in shown):
            show.remark(f"Where FP32 is below {100 * FLOOR:g} % of its first mean, the difference is relative to that limit.")
    show.facts([(result.verdict, result.message)])
