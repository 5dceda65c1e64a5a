"""What `get` says about one job, and what `submit`, `ls` and `wait` do and print for many."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import typer

from keepstep.cli import show
from keepstep.cli.commands import costs
from keepstep.client.client import Client
from keepstep.common.formatting import (
    find_last_step_time,
    format_names,
    format_quantity,
    format_speed,
)

if TYPE_CHECKING:
    from keepstep.client.submission.job_file import LoadedJobSpec
    from keepstep.client.submission.sweeps import RankedJob
    from keepstep.schemas import Incident, Job, Ledger, Rank


MAX_NODES = 8  # to name
FactRows = Iterator[tuple[str, Any]]


def list_job_facts(
    job: Job, ranks: Sequence[Rank], ledger: Ledger, incidents: Sequence[Incident]
) -> list[tuple[str, Any]]:
    """Return the (label, value) lines of `keepstep get`, the most urgent first.

    Lines with an empty value are left out.
    """
    spec = job["spec"]
    max_cost = job.get("max_cost")
    run_hours = spec["timeouts"]["run_hours"]
    facts = [
        ("job", f"{job['name']} ({job['id']})"),
        ("state", job["state"]),
        ("reason", _describe_reason(job)),
        *(("warning", text) for text in show.format_warnings(job["warnings"])),
        *_describe_progress(job, ranks),
        *_describe_times(job),
        ("time limit", f"{run_hours:g} h" if run_hours else None),
        ("nodes", _describe_nodes(job, ranks)),
        ("GPUs", job["gpus"]),
        ("cost", costs.summarize_totals(ledger)),
        ("max_cost", f"{max_cost:,.10g}" if max_cost else None),
        *_describe_recovery(job, incidents),
        *_describe_related_jobs(job),
        ("command", f"`{shlex.join(spec['command'])}`"),
        ("commit", _describe_commit(job)),
        ("framework", ", ".join(filter(None, (spec["framework"], spec["strategy"])))),
        ("defaults", format_settings(job.get("chosen", {}))),
        ("note", job.get("caveat")),
        ("project", job["project"] + (f", submitted by {job['user']}" if job["user"] else "")),
        ("priority", _describe_priority(job)),
        ("labels", job["labels"]),
        ("secrets", ", ".join(spec["secrets"])),
        ("project secrets", ", ".join(job.get("project_secrets", ()))),
        ("folder", job["folder"]),
        ("next step", job.get("next_step")),
    ]
    return [(name, value) for name, value in facts if value]


def format_settings(values: dict[str, Any]) -> str:
    """Return fields of a spec as --set takes them."""
    return ", ".join(
        f"{name}={value:g}" if isinstance(value, float) else f"{name}={value}"
        for name, value in values.items()
    )


def _describe_progress(job: Job, ranks: Sequence[Rank]) -> FactRows:
    """Yield (label, value) for the job's step, its speed and its newest metrics."""
    step = job["step"]
    goal = job["spec"]["success"]["steps"]
    if step is not None:
        text = f"{step:,}"
        if goal and step < goal:
            text += f" of {goal:,} ({100 * step // goal} %)"
        best_step = job["best_step"] or 0
        if job["restarts"] and best_step > step + 1:  # a restart has set it back
            text += f"; it had reached {best_step:,}"
        yield "step", text
    # The speed is an average, so only the time of the last step shows that a job has stalled.
    last_step_at = find_last_step_time(job, ranks)
    last_step_age = f"last step {show.format_age(last_step_at)} ago" if last_step_at else None
    yield "speed", ", ".join(filter(None, (format_speed(job["steps_per_second"]), last_step_age)))
    yield "metrics", job["metrics"]


def _describe_times(job: Job) -> FactRows:
    """Yield (label, text) for the job's past times, and for its estimated end."""
    past_times = {
        "last seen": job["unreachable_since"],
        "submitted": job["created_at"],
        "started": job["started_at"],
        "suspended": job["suspended_at"],
        "ended": job["ended_at"],
    }
    for label, at in past_times.items():
        if at:
            yield label, f"{show.format_time(at)} ({show.format_age(at)} ago)"
    end_at = job["estimated_end_at"]
    if end_at:
        yield "will end", f"in about {show.format_time_until(end_at)} ({show.format_time(end_at)})"
    reports_steps = job["best_step"] is not None
    if job["state"] == "RUNNING" and reports_steps and not job["spec"]["success"]["steps"]:
        yield "will end", "unknown; set `success.steps` in the job spec to get an estimate"


def _describe_reason(job: Job) -> str:
    reason, message = job["reason"], job["message"]
    return reason if message in ("", reason.lower()) else f"{reason}: {message}"


def _describe_commit(job: Job) -> str:
    git = job.get("git")
    if not git:
        return ""
    branch = f" on {git['branch']}" if git["branch"] else ""
    return git["commit"] + branch + (", with uncommitted changes" if git["changed"] else "")


def _describe_nodes(job: Job, ranks: Sequence[Rank]) -> str:
    """Name the nodes of the newest attempt, unless the job has left them to wait."""
    names = [*dict.fromkeys(rank["node_name"] for rank in ranks)]
    if not names or job["state"] in ("PENDING", "SUSPENDED"):
        return ""
    return f"{format_names(names, MAX_NODES)} ({format_quantity(len(ranks), 'rank')})"


def _describe_recovery(job: Job, incidents: Sequence[Incident]) -> FactRows:
    """Yield what protects the job, what a failure would cost now, and its restarts."""
    yield "protection", show.format_protection(job)
    if job["rehearsal"] and job["rehearsal"]["message"] != job["message"]:
        yield "rehearsal", job["rehearsal"]["message"]
    if job["checkpoint_step"] is not None:
        yield "checkpoint", f"step {job['checkpoint_step']:,}"
    saving = job["checkpoint_progress"]
    if saving:
        percent = 100 * saving["bytes"] // max(1, saving["total_bytes"])
        yield "saving", f"step {saving['step']:,}, {percent} % written"
    causes = Counter(incident["cause"] for incident in incidents).most_common()
    by_cause = ", ".join(f"{count} {cause}" for cause, count in causes)
    yield "restarts", f"{job['restarts']} ({by_cause})" if causes else job["restarts"]
    for last in incidents[-1:]:
        yield "last incident", f"{show.format_time(last['at'])}: {show.format_evidence(last)}"
    # Each class of failure has its own budget of restarts. Show only those that the job has drawn
    # on.
    restarts_left = {
        kind: max(0, budget["limit"] - budget["used"])
        for kind, budget in job["budgets"].items()
        if budget["used"]
    }
    yield "restarts left", ", ".join(f"{count} for {kind}" for kind, count in restarts_left.items())


def _describe_related_jobs(job: Job) -> FactRows:
    """Yield the jobs that this one continues."""
    yield "retry of", job["parent"]
    origin = job["origin"]
    if origin:
        source = origin["job_id"] or job["spec"]["start_from"]["path"]
        yield "starts from", f"step {origin['step']:,} of {source}"


def _describe_priority(job: Job) -> str:
    """Return the job's priority, and whether other jobs can preempt it."""
    if job["preemptible"]:
        return f"{job['priority']}, can be preempted"
    # With "auto", a job becomes preemptible once it has shown that it can resume.
    may_become_preemptible = job["spec"].get("preemptible") == "auto" and job["ended_at"] is None
    if may_become_preemptible:
        return f"{job['priority']}, cannot be preempted yet"
    return f"{job['priority']}, cannot be preempted"


BEST_SHOWN = 20  # jobs in the ranking after a sweep has ended


def follow_sweep(
    client: Client, loaded: LoadedJobSpec, jobs: Sequence[Job], detach: bool, as_json: bool
) -> None:
    """Print the label of a new sweep. Unless ``detach``, wait for its jobs, rank them and exit."""
    from keepstep.client.submission.sweeps import NAME_LABEL, parse_sweep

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
