"""study: short trials that answer one question about a job.

The server runs them, and these commands only wait.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypeVar

import typer

from keepstep.cli.commands.job_details import format_settings
from keepstep.cli.commands.jobs import show_plan_warnings
from keepstep.cli.commands.options import (
    AsJson,
    FileArgument,
    FileOption,
    StateDir,
    choose_file,
    connect,
)
from keepstep.cli.commands.reports import HtmlOption, follow_progress, print_report
from keepstep.cli.output import show
from keepstep.client.errors import ApiError, BadInput

HELP = """Answer a question about a job with short trials.

A study first says what it may cost. It runs in the server, so it goes on if you close the terminal,
and `keepstep report` shows its result later. Ctrl-C cancels it."""
study = typer.Typer(help=HELP, no_args_is_help=True, rich_markup_mode=None)
T = TypeVar("T")
EXIT_CODES = {"differs": 1, "differ": 1, "problem": 1, "unknown": 3}

StepsOption = Annotated[int, typer.Option(min=20, max=10**6, help="Steps of each trial.")]
MinutesOption = Annotated[
    float, typer.Option(help="The longest run of each trial. It bounds the cost.")
]
SeedOption = Annotated[
    int,
    typer.Option(min=0, max=2**32 - 1, help="The seed of the trials, unless your script sets one."),
]
RepeatsOption = Annotated[
    int, typer.Option(min=1, max=10, help="How often each variant runs. That shows the noise.")
]
MetricOption = Annotated[str, typer.Option(help="The metric of `run.step` to compare.")]
TotalStepsOption = Annotated[
    int | None, typer.Option(min=1, help="Steps of the full run. Default: success.steps.")
]
StudyDetachOption = Annotated[bool, typer.Option("-d", "--detach", help="Print the id and return.")]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only say what the study may cost.")]


class _OutputOptions(NamedTuple):
    html: Path | None
    detach: bool
    dry_run: bool
    as_json: bool
    state_dir: Path | None


@study.command()
def resume(
    file: FileArgument = None,
    file_option: FileOption = None,
    steps: Annotated[
        int, typer.Option(min=3, max=2000, help="Steps of each trial, 3 to 2000.")
    ] = 100,
    seed: SeedOption = 0,
    minutes: MinutesOption = 30,
    html: HtmlOption = None,
    detach: StudyDetachOption = False,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check that a job resumes exactly.

    Runs the first steps of the job undisturbed, and again with a kill and a suspend. If they
    differ, a second undisturbed trial shows how much of that is noise.

    Exit codes: 0 exact, or as close as two undisturbed runs; 1 it differs; 3 the trials cannot be
    compared; 2 not accepted.
    """
    output = _OutputOptions(html, detach, dry_run, as_json, state_dir)
    _run_study(
        [choose_file(file, file_option)], output, "resume", steps=steps, seed=seed, minutes=minutes
    )


@study.command()
def precision(
    file: FileArgument = None,
    file_option: FileOption = None,
    steps: Annotated[int, typer.Option(min=1, max=100_000, help="Steps of each run.")] = 200,
    tolerance: Annotated[
        float,
        typer.Option(help="Largest allowed difference between means of 10 steps, in percent."),
    ] = 2.0,
    metric: MetricOption = "loss",
    seed: SeedOption = 0,
    minutes: MinutesOption = 30,
    html: HtmlOption = None,
    detach: StudyDetachOption = False,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check that a job learns as well in mixed precision as in fp32.

    Runs the first steps of the job twice: as it is, and without autocast or Keras's mixed policies.

    Exit codes: 0 the curves agree; 1 they differ; 3 they cannot be compared; 2 not accepted.
    """
    if not 0 < tolerance <= 100:
        raise BadInput(f"--tolerance: {tolerance:g} must be a percentage above 0, up to 100; try 2")
    files = [choose_file(file, file_option)]
    output = _OutputOptions(html, detach, dry_run, as_json, state_dir)
    _run_study(
        files,
        output,
        "precision",
        steps=steps,
        tolerance=tolerance / 100,
        metric=metric,
        seed=seed,
        minutes=minutes,
    )


@study.command()
def scaling(
    nodes: Annotated[
        str, typer.Option(metavar="N,N,...", help="The numbers of nodes to try, such as 1,2,4,8.")
    ],
    file: FileArgument = None,
    file_option: FileOption = None,
    batch: Annotated[
        str | None,
        typer.Option(metavar="fixed|grows", help="The global batch, if KeepStep cannot see it."),
    ] = None,
    steps: StepsOption = 100,
    repeats: RepeatsOption = 3,
    total_steps: TotalStepsOption = None,
    minutes: MinutesOption = 30,
    html: HtmlOption = None,
    detach: StudyDetachOption = False,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Find out how many nodes pay off.

    Shows throughput, speed-up, efficiency, time to finish and cost for each size, and recommends
    one.

    Exit codes: 0 it has an answer; 3 it has none; 2 not accepted.
    """
    options = {
        "nodes": _parse_numbers("--nodes", nodes, int),
        "batch": batch,
        "steps": steps,
        "repeats": repeats,
        "total_steps": total_steps,
    }
    output = _OutputOptions(html, detach, dry_run, as_json, state_dir)
    _run_study([choose_file(file, file_option)], output, "scaling", minutes=minutes, **options)


@study.command()
def compare(
    files: Annotated[list[Path], typer.Argument(help="2 to 8 job files that solve the same task.")],
    until: Annotated[
        str | None,
        typer.Option(
            metavar="METRIC=VALUE", help="The target, such as loss=2.0. Default: only speed."
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            min=20, help="The most steps of each trial. Default: 100, or 10000 with --until."
        ),
    ] = None,
    hours: Annotated[
        str | None,
        typer.Option(metavar="H,H,...", help="Hours of people's work that each job would need."),
    ] = None,
    wage: Annotated[float | None, typer.Option(help="The cost of one such hour.")] = None,
    total_steps: Annotated[
        int | None,
        typer.Option(min=1, help="Steps of the first job's full run. Default: success.steps."),
    ] = None,
    same_batch: Annotated[
        bool,
        typer.Option(
            "--same-batch", help="All jobs have one global batch, if KeepStep cannot see it."
        ),
    ] = False,
    repeats: RepeatsOption = 3,
    seed: SeedOption = 0,
    minutes: MinutesOption = 30,
    html: HtmlOption = None,
    detach: StudyDetachOption = False,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Compare frameworks or settings on one task.

    Measures each job's start, speed, way to the target and recovery from a real kill. Then prices
    the same work in each, and names the job whose full run costs least. Without --total-steps and
    success.steps, that run ends at the target.

    Exit codes: 0 it has an answer, which may be a tie; 3 it has none; 2 not accepted.
    """
    if not 2 <= len(files) <= 8:
        raise BadInput(f"FILES: give 2 to 8 job files, not {len(files)}")
    options: dict[str, Any] = {
        "steps": steps or (10_000 if until else 100),
        "repeats": repeats,
        "total_steps": total_steps,
        "wage": wage,
    }
    if until is not None:
        metric, _, value = until.rpartition("=")
        if not metric or "," in value:
            raise BadInput(f"--until: {until!r} must be METRIC=VALUE, such as loss=2.0")
        [target] = _parse_numbers("--until", value, float)
        options |= {"metric": metric, "until": target}
    options["batch"] = "fixed" if same_batch else None
    options["hours"] = _parse_numbers("--hours", hours, float) if hours else []
    _run_study(
        files,
        _OutputOptions(html, detach, dry_run, as_json, state_dir),
        "compare",
        seed=seed,
        minutes=minutes,
        **options,
    )


@study.command()
def preflight(
    file: FileArgument = None,
    file_option: FileOption = None,
    steps: StepsOption = 100,
    repeats: RepeatsOption = 3,
    metric: MetricOption = "loss",
    total_steps: TotalStepsOption = None,
    minutes: MinutesOption = 30,
    html: HtmlOption = None,
    detach: StudyDetachOption = False,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Go through the checklist before a long run.

    Checks data loading, small files, bandwidth, latency, the checkpoint interval, resume, mixed
    precision and memory for snapshots. Answers yes or no, with a range for time and cost.

    Exit codes: 0 yes, perhaps with warnings; 1 no; 3 the job did not run; 2 not accepted.
    """
    files = [choose_file(file, file_option)]
    output = _OutputOptions(html, detach, dry_run, as_json, state_dir)
    _run_study(
        files,
        output,
        "preflight",
        steps=steps,
        repeats=repeats,
        metric=metric,
        total_steps=total_steps,
        minutes=minutes,
    )


def _parse_numbers(option: str, text: str, number_type: Callable[[str], T]) -> list[T]:
    """Parse the comma-separated value of ``option`` as ints or floats. Raises BadInput."""
    parts = text.split(",")
    with suppress(ValueError):
        if all(abs(float(part)) < 1e300 for part in parts):  # this also refuses NaN and infinity
            return [number_type(part) for part in parts]
    expected = "whole numbers" if number_type is int else "numbers"
    raise BadInput(f"{option}: {text!r} must have {expected}, with commas between them")


def _run_study(files: Sequence[Path], output: _OutputOptions, kind: str, **options: Any) -> None:
    """Say what a study may cost, run it, print its report, and exit with its verdict's code."""
    client = connect(output.state_dir)
    study_spec = client.study(files, kind, **options)
    plan = client.plan(study_spec)
    # "chosen" has the settings that the job file left out and the server filled in.
    if plan.get("chosen") and not output.as_json:
        show.print_remark(f"chose {format_settings(plan['chosen'])}; change that in {files[0]}")
    show_plan_warnings(plan, study_spec)
    # For a study, the plan's "caveat" says what it may cost.
    if output.dry_run:
        if output.as_json:
            show.print_json(plan)
        else:
            show.print_line(f"{plan['caveat']}.")
        return
    show.print_remark(f"{plan['caveat']}.")
    # Ctrl-C or SIGTERM cancels the study, which needs its id. So only record the signal, and act on
    # it after the submit has returned.
    with _record_stop_signals() as received_signals:
        job = client.submit(study_spec)
        if not output.detach:
            job = follow_progress(client, job, until=lambda: bool(received_signals))
        if received_signals:
            with suppress(ApiError):  # the study may have just ended
                client.cancel(job["id"], force=True)
            show.print_remark(f"\ncancelled study {job['id']}")
            raise typer.Exit(show.INTERRUPTED)
    if output.detach:
        if output.as_json:
            show.print_json(job)
        else:
            print(job["id"])
        return
    report = client.report(job["id"])
    print_report(client, report, output.html, output.as_json)
    raise typer.Exit(EXIT_CODES.get(report["verdict"], 0))


@contextmanager
def _record_stop_signals() -> Iterator[list[int]]:
    """Yield a list that collects SIGINT and SIGTERM during the block. Ignored signals stay so."""
    received: list[int] = []
    previous_handlers = {
        number: signal.signal(number, lambda number, _: received.append(number))
        for number in (signal.SIGINT, signal.SIGTERM)
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield received
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
