"""The commands that submit, list and steer jobs, such as `submit`, `ls`, `cancel` and `wait`.

Modules that read and pack job files are imported where they are used, so that the other commands
start fast.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from keepstep.cli import show
from keepstep.cli.commands import job_output, watch
from keepstep.cli.commands.files import parse_step
from keepstep.cli.commands.job_output import format_settings, list_job_facts
from keepstep.cli.commands.options import (
    AsJson,
    FileArgument,
    FileOption,
    JobRef,
    LabelsOption,
    ProjectOption,
    ReasonOption,
    StateDir,
    choose_file,
    complete_job,
    connect,
    parse_max_cost,
)
from keepstep.cli.commands.runs import INTERRUPTED, matches_filters, print_run_table
from keepstep.cli.follow import follow_logs
from keepstep.client.client import FINAL, Client
from keepstep.client.errors import BadInput, ServerDown
from keepstep.client.run_servers import find_named_run, find_runs
from keepstep.client.submission.sweeps import RankedJob, read_score, sort_by_score
from keepstep.common.formatting import format_names, format_speed
from keepstep.common.secrets import find_secrets
from keepstep.frameworks.registry import base_framework
from keepstep.launcher.command import command_line
from keepstep.launcher.command.command_line import find_tool
from keepstep.schemas.jobs import FAULTS

if TYPE_CHECKING:
    from keepstep.client.submission.bundle import FolderSurvey
    from keepstep.client.submission.job_file import LoadedJobSpec
    from keepstep.schemas import Job, JobState, Plan

RECENT_JOBS = 10
DetachOption = Annotated[bool, typer.Option("-d", "--detach", help="Print the id and return.")]
WaitOption = Annotated[
    bool, typer.Option("--wait", help="Wait until the job ends, without printing logs.")
]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="FIELD=VALUE",
        help=(
            "Change a field of the job spec, such as env.LR=1e-4 or checkpoint.every_steps=50. "
            "Repeat it for more fields. env.NAME=null removes a variable. "
            "secrets.NAME without a value takes the value from your environment."
        ),
    ),
]
ArrayOption = Annotated[
    str | None,
    typer.Option(
        metavar="FIRST-LAST[%AT_ONCE]",
        help="Run one job for each number, such as 0-99%8. Each gets it in KEEPSTEP_ARRAY_INDEX.",
    ),
]
AfterOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="JOB[:STATE]",
        help=(
            "Start after this job has succeeded, or with :failed or :ended. "
            "Repeat it for more jobs."
        ),
    ),
]
JobOrLabels = Annotated[
    str | None,
    typer.Argument(
        metavar="JOB",
        help="Job id or name. Leave it out with --label.",
        autocompletion=complete_job,
    ),
]
RehearseOption = Annotated[
    bool,
    typer.Option(
        "--rehearse", help="Kill the job once, as soon as it can resume, and report how that went."
    ),
]


def submit(
    file: FileArgument = None,
    file_option: FileOption = None,
    settings: SetOption = None,
    array: ArrayOption = None,
    after: AfterOption = None,
    rehearse: RehearseOption = False,
    detach: DetachOption = False,
    wait_for: WaitOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Submit a job, print its id and follow it. Ctrl-C stops following; the job keeps running.

    For a sweep or an array, this prints the label of its jobs, and waits for all of them.

    Exit codes: 0 SUCCEEDED, or submitted with -d; 1 FAILED; 3 CANCELLED; 2 not accepted.
    """
    loaded = _load_job_file(choose_file(file, file_option), settings)
    loaded = apply_submit_options(loaded, array, after, rehearse)
    submit_and_follow(loaded, detach, wait_for, as_json, state_dir)


def _load_job_file(file: Path, settings: list[str] | None) -> LoadedJobSpec:
    """Read a job file, and apply the FIELD=VALUE texts of --set."""
    from keepstep.cli import spec_overrides
    from keepstep.client.submission import job_file

    return job_file.read_job_file(file, spec_overrides.parse_changes(settings or ()))


def apply_submit_options(
    loaded: LoadedJobSpec, array: str | None, after: list[str] | None, rehearse: bool
) -> LoadedJobSpec:
    """Return the job with --array as its `sweep`, --after added to its `after`, and --rehearse."""
    spec = dict(loaded.spec)
    if rehearse:
        spec["rehearse"] = True
    if array is not None:
        sweep = _parse_array(array)
        if spec.get("sweep") is not None:
            raise BadInput(
                "--array: the job has a `sweep` already; "
                "add a parameter with {range: [first, last]} to it instead"
            )
        spec["sweep"] = sweep
    dependencies = spec.get("after") or []
    if after and isinstance(dependencies, list):  # the server refuses anything else
        spec["after"] = [*dependencies, *map(_parse_dependency, after)]
    return replace(loaded, spec=spec)


def _parse_array(text: str) -> dict[str, Any]:
    """Return the `sweep` section for the value of --array. Raises BadInput."""
    match = re.fullmatch(r"(\d{1,15})-(\d{1,15})(?:%(\d{1,9}))?", text)
    if not match:
        raise BadInput(
            f"--array: {text!r} must be FIRST-LAST or FIRST-LAST%AT_ONCE, such as 0-99%8"
        )
    first, last, at_once = match.groups()
    sweep: dict[str, Any] = {
        "parameters": {"KEEPSTEP_ARRAY_INDEX": {"range": [int(first), int(last)]}}
    }
    if at_once:
        sweep["max_parallel"] = int(at_once)
    return sweep


def _parse_dependency(text: str) -> dict[str, str]:
    """Return the entry of `after` for a value JOB[:STATE] of --after."""
    job, separator, state = text.rpartition(":")
    if separator and state in ("succeeded", "failed", "ended"):
        return {"job": job, "state": state}
    return {"job": text, "state": "succeeded"}


def submit_and_follow(
    loaded: LoadedJobSpec, detach: bool, wait_for: bool, as_json: bool, state_dir: Path | None
) -> None:
    """Submit a job, and continue as the options of `submit` say."""
    client = connect(state_dir)
    upload = _report_upload(loaded.upload, as_json)
    if loaded.spec.get("sweep") is not None:
        jobs = _submit_sweep(client, loaded)
        _show_choices(jobs[0], as_json)
        _print_spec_advice(loaded)
        _print_submit_warnings(jobs[0], as_json)
        job_output.follow_sweep(client, loaded, jobs, detach and not wait_for, as_json)
        return
    job = client.submit(loaded)
    _show_choices(job, as_json)
    _print_spec_advice(loaded)
    _print_and_follow(client, job, upload, detach, wait_for, as_json)


def _submit_sweep(client: Client, loaded: LoadedJobSpec) -> Sequence[Job]:
    try:
        return client.submit_sweep(loaded)
    except (KeyboardInterrupt, ServerDown):
        show.print_remark("some jobs may exist already. Repeat this command to add the others")
        raise


def retry(
    job: JobRef,
    command: Annotated[
        list[str] | None, typer.Argument(help="New command, after `--`. Default: the same command.")
    ] = None,
    step: Annotated[
        str | None,
        typer.Option(
            help="Step of the checkpoint to start from. Default: `latest`, the newest intact one."
        ),
    ] = None,
    settings: SetOption = None,
    working_dir: Annotated[
        Path | None,
        typer.Option(help="Upload this folder and run its code. Default: the same code."),
    ] = None,
    detach: DetachOption = False,
    wait_for: WaitOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Run an ended job again from its newest checkpoint. This creates a new job, prints its id and
    follows its logs.

    The new job has the spec, code and secrets of the old one, except for what you change. Until the
    new job ends, repeating the command returns it instead of creating another.
    """
    changes: dict[str, Any] = {}
    if settings:
        from keepstep.cli import spec_overrides

        changes = spec_overrides.parse_changes(settings)
    if working_dir is not None and "working_dir" in changes:
        raise BadInput("working_dir: is given with both --working-dir and --set; use one of them")
    folder = working_dir or changes.pop("working_dir", None)
    new_code = None
    if folder is not None:
        from keepstep.client.submission import job_file

        new_code = job_file.survey_working_dir(folder)
    client = connect(state_dir, job=job)
    upload = _report_upload(new_code, as_json)
    start_step = None if step is None else parse_step(job, step)
    new_job = client.retry(
        job, step=start_step, changes=changes, command=command or None, working_dir=new_code
    )
    _show_choices(new_job, as_json)
    # A bundle is code that the server has stored. A user who names one has chosen the code.
    if "bundle" not in changes:
        _remark_what_retry_keeps(new_job, has_new_code=new_code is not None)
    _print_and_follow(client, new_job, upload, detach, wait_for, as_json)


def _remark_what_retry_keeps(new_job: Job, has_new_code: bool) -> None:
    """Say which local edits a retry does not get: those of the job file, or those of the code."""
    if has_new_code:
        show.print_remark(
            f"the retry runs `{shlex.join(new_job['spec']['command'])}` with your new code. "
            "It reads no job file, so change settings with --set FIELD=VALUE"
        )
    elif new_job["spec"]["bundle"]:
        show.print_remark(
            "the retry runs the job's old code. If you have changed it, "
            f"run `keepstep cancel {new_job['id']}`, "
            f"then `keepstep retry {new_job['parent']} --working-dir FOLDER`"
        )


def show_plan_warnings(job_plan: Plan, loaded: LoadedJobSpec) -> None:
    """Print the server's warnings, and then advice on the job file."""
    for warning in job_plan["warnings"]:
        show.print_remark(f"warning: {warning}")
    _print_spec_advice(loaded)


def _show_choices(answer: Job | Plan, as_json: bool) -> None:
    """Print the values that KeepStep chose for fields that the spec left out, and its caveat.

    A caveat is a limit that the user's script must respect.
    """
    chosen = answer["chosen"]
    if chosen and not as_json:
        show.print_remark(f"chose {format_settings(chosen)}; change that with --set FIELD=VALUE")
        if chosen.get("resources.processes_per_node", 1) != 1:
            show.print_remark(
                "each rank runs your script. If it starts its own processes or uses all GPUs, "
                "set resources.processes_per_node=1"
            )
    if answer["caveat"]:
        show.print_remark(answer["caveat"])


def _print_spec_advice(loaded: LoadedJobSpec) -> None:
    """Point out settings that are valid but usually mistakes."""
    spec = loaded.spec
    written_command = loaded.spec["command"]
    command = (
        [*map(str, written_command)]
        if isinstance(written_command, list | tuple)
        else command_line.split_command(str(written_command))
    )
    # ``split_command`` turns a line with shell syntax into the words of ``SHELL`` and then that
    # line.
    runs_in_shell = tuple(command[:-1]) == command_line.SHELL
    # Skip a sweep: ``$NAME`` in its command looks like shell syntax, but may be only a parameter,
    # which needs no shell.
    if runs_in_shell and not spec.get("sweep"):
        show.print_remark(
            "command: has shell syntax, so bash runs it, and each restart repeats the script's "
            "imports. A plain command is faster"
        )
    env = {name: str(value) for name, value in (spec.get("env") or {}).items()}
    secret_names = find_secrets(env)
    if secret_names:
        show.print_remark(
            f"env: move {', '.join(secret_names)} to `secrets`, which are encrypted in the "
            "database and masked in logs"
        )
    # The command uses a launch tool, such as torchrun.
    if find_tool(command) and base_framework(spec.get("framework") or "pytorch") != "pytorch":
        show.print_remark(
            "command: starts its own ranks. "
            "With `framework: pytorch`, KeepStep takes their number from it and restarts faster"
        )
    if loaded.skips_folder:
        show.print_remark(
            "the job gets no files, because its command names no script in its folder. "
            "To upload that, add `working_dir: .`"
        )
    if len(command) == 1 and len(command[0].split()) > 1:
        from keepstep.client.submission.yaml_text import format_yaml

        as_list = " ".join(format_yaml(command[0].split(), inline_lists=True).split())
        show.print_remark(
            f"command: names one program, {command[0]!r}, with spaces in its name; "
            f"to pass arguments, write `{as_list}`"
        )


def _report_upload(survey: FolderSurvey | None, as_json: bool) -> dict[str, Any]:
    """Print which files are uploaded and which are left out, unless ``as_json``.

    Return the same summary as fields for the JSON output; {} if nothing is uploaded.
    """
    if survey is None:
        return {}
    summary = survey.summary()
    if not as_json:
        show.print_upload_summary(summary)
    return {"upload": summary}


def _print_and_follow(
    client: Client, job: Job, upload: dict[str, Any], detach: bool, wait_for: bool, as_json: bool
) -> None:
    """Print a new job's id. Then wait for the job or follow it, unless ``detach``.

    Waiting and following both exit with the code for the job's final state. ``upload``: more fields
    for the JSON output.
    """
    if as_json:
        show.print_json(job | upload)
    else:
        print(job["id"], flush=True)
    _print_submit_warnings(job, as_json)
    if wait_for:
        _wait_and_exit(client, job, timeout=None, as_json=as_json, quiet=True)
    elif not detach:
        final_state = follow_logs(client, job, as_json=as_json)
        raise typer.Exit(show.EXIT_CODES[final_state])


def _print_submit_warnings(job: Job, as_json: bool) -> None:
    if not as_json:
        for warning in job["warnings"]:
            show.print_remark(f"warning: {warning['message']}")
    if job["reason"] == "WaitingForNodes":
        show.print_remark(
            f"the cluster cannot run this job: it {job['message']}. "
            "It waits until suitable nodes join. "
            f"To change `resources`, run `keepstep cancel {job['id']}` and submit it again"
        )


def plan(
    file: FileArgument = None,
    file_option: FileOption = None,
    settings: SetOption = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check a job spec without submitting it. Shows where the job would run now, or why it would
    wait.
    """
    loaded = _load_job_file(choose_file(file, file_option), settings)
    answer = connect(state_dir).plan(loaded)
    _show_choices(answer, as_json)
    show_plan_warnings(answer, loaded)
    upload = _report_upload(loaded.upload, as_json)
    if as_json:
        show.print_json(answer | upload)
    else:
        origin = answer["origin"]
        show.print_facts(
            [
                ("fits now", "yes" if answer["fits"] else "no"),
                ("reason", answer["reason"]),
                ("message", answer["message"]),
                ("nodes", [node["name"] for node in answer["nodes"]]),
                ("starts from", f"step {origin['step']:,}" if origin else None),
            ]
        )


def ls(
    state: Annotated[str | None, typer.Option(help="Show only jobs in this state.")] = None,
    label: Annotated[
        list[str] | None,
        typer.Option(help="Show only jobs with the label NAME=VALUE. If repeated, all must match."),
    ] = None,
    limit: Annotated[int | None, typer.Option(min=1, help="Show at most this many jobs.")] = None,
    project: Annotated[str | None, typer.Option(help="Show only jobs of this project.")] = None,
    user: Annotated[
        str | None, typer.Option(help="Show only jobs that this user submitted.")
    ] = None,
    minimize: Annotated[
        str | None,
        typer.Option(metavar="METRIC", help="Rank by the last value of a metric, lowest first."),
    ] = None,
    maximize: Annotated[
        str | None, typer.Option(metavar="METRIC", help="Rank the same way, highest first.")
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """List the active jobs and the ten that ended last, or rank jobs by a metric.

    With --limit, --state, --label or --json, it lists older jobs too. It also lists all runs of
    `keepstep launch` in this folder.

    A narrow terminal leaves out columns. To see all of them, pipe the output: `keepstep ls | cat`.
    """
    if minimize and maximize:
        raise BadInput("--minimize: cannot be combined with --maximize; choose one")
    metric = minimize or maximize
    state = state and state.upper()
    is_brief = not (limit or state or label or metric or as_json)
    runs = find_runs(state_dir)
    launched = [job for run in runs for job in run.list_jobs()]
    launched = [job for job in launched if matches_filters(job, state, label or (), project, user)]
    launched.sort(key=lambda job: job["created_at"], reverse=True)
    jobs: Sequence[Job] = []
    ranking: list[RankedJob] = []
    # Runs need no server. If the state folder is a run, a server would only repeat its jobs.
    with suppress(ServerDown) if runs else nullcontext():
        if not (runs and state == INTERRUPTED) and not find_named_run(state_dir):
            client = connect(state_dir)
            jobs = client.list(
                cast("JobState | None", state),
                label or (),
                None if metric else limit,
                project,
                user,
                active_first=not (metric or as_json),
                max_ended=RECENT_JOBS if is_brief else None,
            )
            ranking += client.rank(jobs, metric, maximize=bool(maximize)) if metric else ()
    if metric:
        for job in cast("list[Job]", launched):
            ranking.append(RankedJob(job, read_score(job, metric, lambda *_: ())))
        ranking = sort_by_score(ranking, bool(maximize))[:limit]
        if as_json:
            show.print_json_items({**job, "score": score} for job, score in ranking)
        else:
            job_output.print_ranking(ranking, metric)
    elif as_json:
        show.print_json_items([*launched, *jobs][:limit])
    else:
        jobs = jobs[: limit and max(0, limit - len(launched))]
        if jobs or not launched:
            _print_job_table(jobs)
        if launched:
            print_run_table(launched[:limit])


def _print_job_table(jobs: Sequence[Job]) -> None:
    """Print a row for each job. Project and user appear only if some job lacks the default."""
    columns = ["ID", "NAME", "STATE", "GPUS", "NODES", "STEP", "SPEED", "RESTARTS", "AGE", "ETA"]
    rows = [
        [
            j["id"],
            j["name"],
            j["state"],
            j["gpus"] or None,
            format_names(j["nodes"], limit=2),
            j["step"],
            format_speed(j["steps_per_second"]),
            j["restarts"],
            show.format_age(j["created_at"]),
            _format_eta(j),
        ]
        for j in jobs
    ]
    names_repeat = len({job["name"] for job in jobs}) < len(jobs)
    figures = ["GPUS", "STEP", "NODES", "SPEED", "ETA"]
    # A narrow terminal keeps as many of these as fit, in this order. The id comes first only if
    # names are ambiguous.
    preferred_columns = ["ID", *figures] if names_repeat else [*figures, "ID"]
    owners = {"PROJECT": [job["project"] for job in jobs], "USER": [job["user"] for job in jobs]}
    defaults = {"PROJECT": "default", "USER": "admin"}
    for column, names in owners.items():
        if set(names) - {defaults[column], ""}:
            columns.append(column)
            rows = [[*row, name] for row, name in zip(rows, names, strict=True)]
            preferred_columns.append(column)
    # The last argument lists the optional columns, the most important first.
    show.print_listing(columns, rows, (*preferred_columns, "RESTARTS", "AGE"))


def _format_eta(job: Job) -> str | None:
    end = job["estimated_end_at"]
    return show.format_time_until(end) if end else None


def get(
    job: JobRef,
    ranks: Annotated[
        bool, typer.Option("--ranks", help="List its training processes instead.")
    ] = False,
    attempts: Annotated[
        bool,
        typer.Option("--attempts", help="List instead where it ran each time, and how that ended."),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show a job's status: its progress, end, nodes and cost."""
    if ranks and attempts:
        raise BadInput("--ranks: cannot be combined with --attempts; choose one")
    if ranks or attempts:
        print_list = watch.show_ranks if ranks else watch.show_attempts
        print_list(job, as_json, state_dir)
        return
    client = connect(state_dir, job=job)
    details = client.get(job)
    if as_json:
        show.print_json(details)
    else:
        job_id = details["id"]
        incidents = client.incidents(job_id) if details["restarts"] else ()
        if details["state"] in FINAL and details["checkpoint_step"] is not None:
            # A user may have deleted the newest one.
            steps = [each["step"] for each in client.checkpoints(job_id) if not each["ruined"]]
            kept = [step for step in steps if step <= details["checkpoint_step"]]
            details["checkpoint_step"] = max(kept, default=None)
        show.print_facts(
            list_job_facts(details, client.ranks(job_id), client.ledger(job_id), incidents)
        )


def cancel(
    jobs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="JOB...",
            help="Job ids or names. Leave them out with --label.",
            autocompletion=complete_job,
        ),
    ] = None,
    labels: LabelsOption = None,
    project: ProjectOption = None,
    grace: Annotated[
        float | None,
        typer.Option(
            min=0, max=3600, help="Seconds between SIGTERM and SIGKILL. Default: the spec's."
        ),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Send SIGKILL at once, and write no final checkpoint.")
    ] = False,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Stop jobs for good, and keep their newest state as a checkpoint. `keepstep wait` returns when
    one has stopped.

    To shorten the grace period, run it again with a smaller `--grace` or with `--force`.
    """
    _require_job_or_labels(jobs, labels)
    if not jobs:
        job_ids = connect(state_dir, reason).cancel_all(labels or (), grace, force, project)
        show.print_affected_jobs(job_ids, "cancel requested for", as_json)
        return
    # Find all first, so that a misspelled name cancels nothing.
    clients = [connect(state_dir, reason, job) for job in jobs]
    for client, found in [(one, one.get(job)) for one, job in zip(clients, jobs, strict=True)]:
        if len(jobs) > 1 and found["state"] in FINAL:
            show.print_remark(f"{found['name']} has ended already: {found['state']}")
            continue
        changed = client.cancel(found["id"], grace, force)
        _print_request_result(
            changed, "cancel requested; the job is still", as_json, goal_state="CANCELLED"
        )


def _require_job_or_labels(job: Sequence[str] | None, labels: list[str] | None) -> None:
    if (job is None) == (labels is None):
        raise BadInput("JOB: either name the job, or choose jobs with `--label NAME=VALUE`")


def suspend(
    job: JobRef, reason: ReasonOption = "", as_json: AsJson = False, state_dir: StateDir = None
) -> None:
    """Save a job's state and free its nodes until you resume it. `keepstep ls` shows SUSPENDED when
    the job has stopped.
    """
    changed = connect(state_dir, reason, job).suspend(job)
    _print_request_result(changed, "suspend requested; the job is", as_json, goal_state="SUSPENDED")


def resume(
    job: JobRef, reason: ReasonOption = "", as_json: AsJson = False, state_dir: StateDir = None
) -> None:
    """Put a suspended job back into the queue. It continues from its newest checkpoint.

    A job that waits for a fault to end tries again at once.
    """
    changed = connect(state_dir, reason, job).resume(job)
    _print_request_result(changed, "resume requested, which takes a moment; the job is", as_json)


def set_job(
    job: JobRef,
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[FIELD=VALUE]...",
            help=(
                "priority, timeouts.run_hours, restart.max_user_errors, "
                "restart.max_infrastructure, restart.window_hours or secrets.NAME. "
                "A secret without a value comes from your environment."
            ),
        ),
    ] = None,
    max_cost: Annotated[
        str | None, typer.Option(metavar="AMOUNT", help="The new cost limit, or none.")
    ] = None,
    preemptible: Annotated[
        bool,
        typer.Option(
            "--preemptible",
            help=(
                "Let KeepStep stop the job for others, so that it may borrow GPUs. "
                "You cannot undo this."
            ),
        ),
    ] = False,
    reason: ReasonOption = "",
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Change a job's budgets, priority, secrets or limits, or let it borrow GPUs.

    If the old cost limit has suspended it, it resumes.
    """
    from keepstep.cli.spec_overrides import parse_changes

    fields = parse_changes(settings or ())
    if max_cost is not None:
        fields["max_cost"] = parse_max_cost(max_cost)
    if preemptible:
        fields["preemptible"] = True
    if not fields:
        raise BadInput("nothing to change; add FIELD=VALUE, `--max-cost AMOUNT` or `--preemptible`")
    changed = connect(state_dir, reason, job).change(job, fields)
    summaries = [f"changed {', '.join(fields)}"]
    if any(name.startswith("secrets.") for name in fields):
        summaries.append("the ranks get new secrets at their next start")
    _print_request_result(changed, "; ".join([*summaries, "the job is"]), as_json)


def _print_request_result(
    job: Job, summary: str, as_json: bool, goal_state: str | None = None
) -> None:
    """Print ``summary`` and the job's state after a request.

    If the job is already in ``goal_state``, there was nothing to do, and its message says why.
    """
    if job["state"] == goal_state:
        show.print_result(job, f"{job['id']} {job['state']}: {job['message']}", as_json)
    else:
        show.print_result(job, f"{job['id']}: {summary} {job['state']}", as_json)


def wait(
    job: JobOrLabels = None,
    labels: LabelsOption = None,
    project: ProjectOption = None,
    timeout: Annotated[
        float | None, typer.Option(min=0, help="Longest wait in seconds. Default: no limit.")
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Wait until a job ends. A suspended job has not ended, so this waits until you resume or
    cancel it.

    If the server or database is unavailable for a while, this keeps waiting. Exit codes: 0
    SUCCEEDED, 1 FAILED, 3 CANCELLED, 4 timeout, 2 any other error. With `--label`, the worst job
    decides.
    """
    _require_job_or_labels(job, labels)
    client = connect(state_dir, job=job)
    if job is None:
        ended = client.wait_all(labels or (), timeout, _remark_suspended, project)
        job_output.exit_with_summary(ended, as_json)
    else:
        _wait_and_exit(client, job, timeout, as_json, quiet=False)


def _wait_and_exit(
    client: Client, job: str | Job, timeout: float | None, as_json: bool, quiet: bool
) -> None:
    """Wait until the job ends, print how it ended, and exit with the code for its state.

    ``quiet``: print no text for a success without warnings.
    """
    ended_job = client.wait(job, timeout, _remark_suspended)
    has_news = ended_job["warnings"] or ended_job["rehearsal"]
    if as_json:
        show.print_json(ended_job)
    elif not quiet or ended_job["state"] != "SUCCEEDED" or has_news:
        show.print_line(f"{ended_job['id']} {ended_job['state']}: {ended_job['message']}")
        sys.stdout.flush()  # keeps the order if both streams go to one file
        show.print_closing_remarks(ended_job)
    raise typer.Exit(show.EXIT_CODES[ended_job["state"]])


def _remark_suspended(job: Job) -> None:
    """Say why the wait goes on, if the job is suspended."""
    if job["state"] != "SUSPENDED":
        return
    if job["reason"] != "Suspended":  # its message names the cause, such as a cost limit
        show.print_remark(f"{job['id']}: {job['message']}; still waiting")
    else:
        show.print_remark(
            f"{job['id']} is suspended; still waiting. "
            "Continue it with `keepstep resume`, or end it with `keepstep cancel`"
        )


def drill(
    job: JobRef,
    fault: Annotated[
        str, typer.Argument(metavar="FAULT", help=f"{', '.join(FAULTS[:-1])} or {FAULTS[-1]}.")
    ],
    rank: Annotated[int, typer.Option(min=0, help="Rank that gets the fault.")] = 0,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Inject a real fault into a running job. Use this to test that it recovers."""
    result = connect(state_dir, job=job).drill(job, fault, rank)
    show.print_result(result, result["message"], as_json)
