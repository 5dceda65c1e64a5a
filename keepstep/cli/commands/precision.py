"""study precision: compare a short training in mixed precision with the same one in fp32."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands import show
from keepstep.cli.commands.options import AsJson, SpecFile, StateDir
from keepstep.cli.commands.trials import Trials, failure, trials_of
from keepstep.client.client import Client
from keepstep.client.errors import BadInput
from keepstep.client.precision import FLOOR, Comparison, Curve, compare, percent
from keepstep.reasons import EventReason

if TYPE_CHECKING:
    from keepstep.client.answers import Job

EXIT_CODES = {"agree": 0, "differ": 1, "unknown": 3}
ROWS = 10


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
    if not 0 < tolerance <= 100:
        raise BadInput(f"--tolerance: {tolerance:g} must be a percentage above 0, up to 100; try 2")
    with trials_of(file, state_dir) as trials:
        jobs = [trials.submit(variant, steps=steps, seed=seed, fp32=variant == "fp32") for variant in ("fp32", "mixed")]
        result = _compare_jobs(trials, jobs, metric, tolerance / 100)
    if as_json:
        show.as_json(
            asdict(result) | {"metric": metric, "tolerance": tolerance / 100, "fp32_job": jobs[0]["id"], "mixed_job": jobs[1]["id"]}
        )
    else:
        _print(result)
    raise typer.Exit(EXIT_CODES[result.verdict])


def _compare_jobs(trials: Trials, jobs: Sequence[Job], metric: str, tolerance: float) -> Comparison:
    client, curves = trials.client, []
    for job in jobs:
        if (ended := trials.wait(job)) is None:
            return Comparison("unknown", f"{job['name']} reported no step within timeouts.start_s. Call `run.step`, or add our callback.")
        if problem := failure(ended):
            return Comparison("unknown", problem)
        curves.append(_curve(client, job["id"], metric))
        if not curves[-1]:
            known = ", ".join(each["name"] for each in client.metrics(job["id"])[:10])
            remedy = f"Set --metric to one that it has: {known}." if known else "Pass it to `run.step`."
            return Comparison("unknown", f"{job['name']} reported no metric {metric!r}. {remedy}")
        for event in client.events(job["id"]):
            if event["reason"] == EventReason.FP32_NOT_FORCED:
                return Comparison("unknown", f"{event['message']}.")
    return compare(curves[0], curves[1], tolerance)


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
