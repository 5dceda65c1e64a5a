"""Shows what jobs hold in storage, and deletes jobs or their checkpoints."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli import show
from keepstep.cli.commands.options import (
    AsJson,
    LabelsOption,
    ProjectOption,
    ReasonOption,
    StateDir,
    connect,
)
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import ApiError, BadInput
from keepstep.common.formatting import format_bytes, format_names, format_quantity

if TYPE_CHECKING:
    from keepstep.schemas import JobStorage, StorageReport, StoredBytes

_MUST_STAY = (403, 409)  # the statuses that concern only one job


def describe_storage(sizes: Sequence[StoredBytes]) -> str:
    checkpoints = format_bytes(sum(size["checkpoint_bytes"] for size in sizes))
    others = format_bytes(sum(size["other_bytes"] for size in sizes))
    return f"{checkpoints} of checkpoints, {others} of other files"


def print_storage(report: StorageReport) -> None:
    """Print a row for each project, and for each job."""
    rows = [(sums["project"], sums["jobs"], *_format_sizes(sums)) for sums in report["projects"]]
    show.print_table(["PROJECT", "JOBS", "CHECKPOINTS", "OTHER FILES"], rows)
    print()
    _print_jobs(report["items"])
    if any(job["ended_at"] is None for job in report["items"]):
        show.print_remark("The sizes of active jobs are up to 10 minutes old.")


def _print_jobs(jobs: Sequence[JobStorage]) -> None:
    rows = [
        (
            *(job["id"], job["name"], job["project"], job["user"], job["state"]),
            show.format_time(job["ended_at"]),
            *(_format_sizes(job) if job["measured_at"] else (None, None)),
        )
        for job in jobs
    ]
    columns = ["JOB ID", "NAME", "PROJECT", "USER", "STATE", "ENDED", "CHECKPOINTS", "OTHER FILES"]
    show.print_listing(columns, rows, optional=("USER", "STATE", "ENDED", "PROJECT"))


def _format_sizes(size: StoredBytes) -> tuple[str, str]:
    return format_bytes(size["checkpoint_bytes"]), format_bytes(size["other_bytes"])


def delete(
    job: Annotated[
        str | None, typer.Argument(metavar="JOB_ID", help="Job id. A name is not accepted.")
    ] = None,
    labels: LabelsOption = None,
    project: ProjectOption = None,
    states: Annotated[
        list[str] | None,
        typer.Option(
            "--state", help="All jobs in this state: SUCCEEDED, FAILED or CANCELLED. Repeatable."
        ),
    ] = None,
    older_than_days: Annotated[
        float | None, typer.Option(min=0, help="All jobs that ended at least so many days ago.")
    ] = None,
    user: Annotated[str | None, typer.Option(help="Only the jobs of this user.")] = None,
    checkpoints: Annotated[
        bool,
        typer.Option(
            "--checkpoints", help="Delete only checkpoints that are not pinned. All else stays."
        ),
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would go.")] = False,
    yes: Annotated[bool, typer.Option("-y", "--yes", help="Do not ask.")] = False,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Delete ended jobs with their checkpoints, outputs, logs and history. You cannot undo this.

    If you choose them by state, age or user, it lists them and asks first. It skips those
    that have a pinned checkpoint, or whose data another job needs.
    """
    has_filter = bool(states) or older_than_days is not None or user is not None
    if (job is None) != bool(labels or has_filter):
        raise BadInput(
            "JOB: either name the job, or choose jobs with --label, --state or --older-than-days"
        )
    chosen_states = {state.upper() for state in states or FINAL}
    if chosen_states - FINAL:
        raise BadInput(f"must be one of {', '.join(sorted(FINAL))}", field="--state")
    if "" in (user, project):  # as from an unset variable of the shell
        raise BadInput("--user and --project need a name; leave them out to choose among all jobs")
    client = connect(state_dir, reason, job)
    if job is not None and not dry_run:
        if checkpoints:
            client.delete_checkpoints(job)
            show.print_done(f"deleted the checkpoints of {job} that are not pinned", as_json)
        else:
            client.delete(job)
            show.print_result({"deleted": job}, f"deleted {job}", as_json)
        return
    if not (has_filter or checkpoints or dry_run):
        show.print_affected_jobs(client.delete_all(labels or (), project), "deleted", as_json)
        return
    found = client.storage(
        job,
        project=project,
        user=user,
        labels=labels or (),
        older_than_days=older_than_days,
        limit=sys.maxsize,
    )
    matching = [each for each in found["items"] if each["state"] in chosen_states]
    projects = sorted({each["project"] for each in matching})
    if labels and len(projects) > 1:
        raise BadInput(f"must choose one of {format_names(projects)}", field="--project")
    if not matching:
        show.print_remark("No ended job matches.")
    chosen = [each for each in matching if _has_data_to_delete(each, checkpoints)]
    if chosen and not as_json:
        _print_jobs(chosen)
        pins = " Pinned checkpoints stay." if any(each["has_pin"] for each in chosen) else ""
        show.print_remark(f"They hold {describe_storage(chosen)}.{pins}")
    what = "the checkpoints of " if checkpoints else ""
    if dry_run:
        show.print_affected_jobs(
            [each["id"] for each in chosen], f"would delete {what}".strip(), as_json
        )
        return
    if chosen and not yes:
        _confirm(f"Delete {what}{format_quantity(len(chosen), 'job')}?", as_json)
    deleted = [each["id"] for each in chosen if _try_to_delete(client, each["id"], checkpoints)]
    show.print_affected_jobs(deleted, f"deleted {what}".strip(), as_json)


def _has_data_to_delete(job: JobStorage, only_checkpoints: bool) -> bool:
    """Return whether to delete from a job. If something protects it, say so."""
    if job["is_needed"] or (job["has_pin"] and not only_checkpoints):
        reason = "another job needs its data" if job["is_needed"] else "it has a pinned checkpoint"
        show.print_remark(f"skipped {job['id']}: {reason}")
        return False
    return not only_checkpoints or job["checkpoint_bytes"] > 0 or job["measured_at"] is None


def _confirm(question: str, as_json: bool) -> None:
    if as_json or not sys.stdin.isatty():
        raise BadInput("nothing was deleted; check the jobs with --dry-run, and then add --yes")
    if not typer.confirm(question, err=True):
        show.print_remark("Nothing was deleted.")
        raise typer.Exit(1)


def _try_to_delete(client: Client, job_id: str, only_checkpoints: bool) -> bool:
    try:
        (client.delete_checkpoints if only_checkpoints else client.delete)(job_id)
    except ApiError as error:
        if error.problem["status"] not in _MUST_STAY:
            raise
        show.print_remark(f"skipped {job_id}: {error}")
        return False
    return True
