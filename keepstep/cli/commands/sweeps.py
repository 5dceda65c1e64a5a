"""What `submit`, `ls` and `wait` do and print for many jobs at once."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

import typer

from keepstep.cli.output import show
from keepstep.client.client import Client

if TYPE_CHECKING:
    from keepstep.client.ranking import RankedJob
    from keepstep.client.submission.job_file import LoadedJobSpec
    from keepstep.schemas import Job

BEST_SHOWN = 20  # jobs in the ranking after a sweep has ended


def follow_sweep(
    client: Client, loaded: LoadedJobSpec, jobs: Sequence[Job], detach: bool, as_json: bool
) -> None:
    """Print the label of a new sweep. Unless ``detach``, wait for its jobs, rank them and exit."""
    from keepstep.client.submission.sweep_jobs import NAME_LABEL
    from keepstep.client.submission.sweep_section import parse_sweep

    label = f"{NAME_LABEL}={jobs[0]['labels'][NAME_LABEL]}"
    objective = parse_sweep(loaded.spec["sweep"]).objective
    command = ["keepstep", "ls", "--label", label]
    if objective:
        command += [f"--{objective.goal}", objective.metric]
    if as_json:
        show.print_json_items(jobs)
    else:
        print(label, flush=True)
        show.print_remark(
            f"submitted {len(jobs):,} jobs, which run without this command. "
            f"`{shlex.join(command)}` shows them"
        )
    if detach:
        return
    ended = client.wait_all([label], on_change=print_progress)
    if objective and not as_json:
        ranking = client.rank(ended, objective.metric, maximize=objective.goal == "maximize")
        print_ranking(ranking[:BEST_SHOWN], objective.metric)
    exit_with_summary(ended, as_json)


def print_progress(job: Job) -> None:
    show.print_remark(f"waiting for {job['name']}, which is {job['state']} ({job['reason']})")


def exit_with_summary(jobs: Sequence[Job], as_json: bool) -> None:
    """Print how jobs have ended, and exit with the code of the worst. A retry replaces its job."""
    retried_ids = {job["parent"] for job in jobs}
    counts = Counter(job["state"] for job in jobs if job["id"] not in retried_ids)
    if as_json:
        show.print_json_items(jobs)
    else:
        show.print_line(", ".join(f"{count:,} {state}" for state, count in counts.most_common()))
    worst = next(state for state in ("FAILED", "CANCELLED", "SUCCEEDED") if state in counts)
    raise typer.Exit(show.EXIT_CODES[worst])


def print_ranking(ranking: Sequence[RankedJob], metric: str) -> None:
    """Print a row for each job, with the variables in which the jobs differ."""
    envs = [job["spec"]["env"] for job, _ in ranking]
    names = sorted({name for env in envs for name in env})
    varied = [name for name in names if len({env.get(name) for env in envs}) > 1]
    rows = [
        [job["id"], job["name"], *map(env.get, varied), score, job["step"], job["state"]]
        for (job, score), env in zip(ranking, envs, strict=True)
    ]
    show.print_table(["ID", "NAME", *varied, metric, "STEP", "STATE"], rows)
    if ranking and ranking[0].score is None:
        show.print_remark(
            f"no job has a finite value of {metric!r}; "
            "`keepstep job metrics JOB` shows what one has"
        )
    elif ranking:
        for text in show.format_warnings(ranking[0].job["warnings"]):
            show.print_remark(f"warning about the best job: {text}")
