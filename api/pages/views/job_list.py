"""What the job list says about each job. PURE."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from api.pages.charts.strips import draw_progress_bar
from api.pages.formats import count, plural
from keepstep.common.formatting.speed import format_speed
from keepstep.protocol.reasons import Reason
from orchestrator.core.ledger.totals import LedgerTotals
from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import JobState
from orchestrator.core.placement.end_time import estimated_end, steps_per_second
from orchestrator.core.spec.sections import Resources

FIRST_WORD = re.compile(r"^[a-z]+(?=[ :,]|$)")  # not a field or a file, whose case matters


@dataclass(frozen=True)
class JobRow:
    """One row of the job list. Texts are empty if there is nothing to say.

    ``rail``: the progress bar, as SVG. ``why``: explains the job's state. ``ends_at``: an estimate
    in Unix seconds.
    """

    job: Job
    totals: LedgerTotals
    size: str
    rail: str
    progress: str
    speed: str
    why: str
    ends_at: float | None


def build_job_row(
    job: Job,
    totals: LedgerTotals,
    incident_steps: Sequence[int],
    now: float,
) -> JobRow:
    """Return a job's row in the job list.

    An unfinished job with a goal gets a progress bar (``rail``), which marks ``incident_steps``,
    the steps at which the job had incidents.
    """
    goal = job.spec.success.steps
    progress_bar = ""
    if goal and job.step is not None and not job.state.final:
        progress_bar = draw_progress_bar(job.step, goal, incident_steps)
    size = describe_size(job.spec.resources)
    return JobRow(
        job=job,
        totals=totals,
        size=size,
        rail=progress_bar,
        progress=describe_progress(job),
        speed=format_speed(steps_per_second(job)),
        why=explain_state(job),
        ends_at=estimated_end(job, now),
    )


def describe_size(resources: Resources) -> str:
    if not resources.gpus_per_node:
        return f"{plural(resources.nodes, 'node')}, no GPU"
    gpus = plural(resources.gpus_per_node, "GPU")
    return gpus if resources.nodes == 1 else f"{resources.nodes} \N{MULTIPLICATION SIGN} {gpus}"


def describe_progress(job: Job) -> str:
    goal = job.spec.success.steps
    if job.step is None:
        return ""
    if not goal or job.state is JobState.SUCCEEDED:
        return f"Step {count(job.step)}"
    return f"{min(100 * job.step // goal, 100)}% · step {count(job.step)} of {count(goal)}"


def explain_state(job: Job) -> str:
    """Explain the job's state in sentences. Return "" if state and progress say it all."""
    # With ``PARENT_ENDED``, no user has cancelled the job: a job in its `after` has ended in the
    # wrong state. That needs an explanation.
    ended_as_asked = (
        job.state in (JobState.SUCCEEDED, JobState.CANCELLED) and job.reason != Reason.PARENT_ENDED
    )
    runs_normally = (
        job.state is JobState.RUNNING and job.stop is None and job.unreachable_since is None
    )
    if ended_as_asked:
        return ""
    if runs_normally:
        return "It has reported no steps." if job.step is None else ""
    clauses = job.message.split("; ")
    return " ".join(_format_as_sentence(clause) for clause in clauses if clause)


def _format_as_sentence(clause: str) -> str:
    capitalized = FIRST_WORD.sub(lambda word: word[0].capitalize(), clause)
    return capitalized.removesuffix(".") + "."
