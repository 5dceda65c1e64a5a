"""study: short trials that answer one question about a job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeVar

import typer

from keepstep.cli import show
from keepstep.cli.commands.job_output import format_settings
from keepstep.cli.commands.jobs import show_plan_warnings
from keepstep.cli.commands.options import (
    AsJson,
    FileArgument,
    FileOption,
    StateDir,
    choose_file,
    connect,
)
from keepstep.client.errors import BadInput
from keepstep.common.formatting import format_money

if TYPE_CHECKING:
    from keepstep.studies.findings import Report

HELP = """Answer a question about a job with short trials.

The trials are ordinary jobs with the label study=NAME, which this command submits one after the
other. Ctrl-C cancels the current one. Run the same command again to continue, or to see the result
again."""
study = typer.Typer(help=HELP, no_args_is_help=True, rich_markup_mode=None)
T = TypeVar("T")
EXIT_CODES = {"differs": 1, "differ": 1, "problem": 1, "unknown": 3}
BAR_WIDTH = 24  # characters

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
NameOption = Annotated[
    str | None,
    typer.Option(help="The study's name. A new one measures again. Default: JOB-KIND."),
]
HtmlOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="Also write the report as one page with charts, which you can send on."
    ),
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Only say what the study may use at most.")
]


class _CommonOptions(NamedTuple):
    html: Path | None
    name: str | None
    dry_run: bool
    as_json: bool
    state_dir: Path | None


@study.command()
def resume(
    file: FileArgument = None,
    file_option: FileOption = None,
    steps: Annotated[
        int,
        typer.Option(min=3, max=10**6, help="Steps of the trial. The kill comes at 70 %."),
    ] = 100,
    seed: SeedOption = 0,
    minutes: MinutesOption = 30,
    html: HtmlOption = None,
    name: NameOption = None,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check that a job resumes exactly.

    Runs the first steps of the job, and kills a rank. After the restart, the ranks repeat a step
    and compare its result.

    Exit codes: 0 exact, or equal within rounding; 1 it differs; 3 the resume is not proven; 2 not
    accepted.
    """
    common = _CommonOptions(html, name, dry_run, as_json, state_dir)
    _run_study(
        [choose_file(file, file_option)], common, "resume", steps=steps, seed=seed, minutes=minutes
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
    name: NameOption = None,
    dry_run: DryRunOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check that a job learns as well in mixed precision as in fp32.

    Runs the first steps of the job twice: as it is, and without autocast or Keras's mixed policies.

    Exit codes: 0 the curves agree; 1 they differ; 3 they cannot be compared; 2 not accepted.
    """
    if not 0 < tolerance <= 100:
        raise BadInput(
            f"{tolerance:g} must be a percentage above 0, up to 100; try 2", field="--tolerance"
        )
    files = [choose_file(file, file_option)]
    common = _CommonOptions(html, name, dry_run, as_json, state_dir)
    _run_study(
        files,
        common,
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
    name: NameOption = None,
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
    common = _CommonOptions(html, name, dry_run, as_json, state_dir)
    _run_study([choose_file(file, file_option)], common, "scaling", minutes=minutes, **options)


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
            min=20,
            max=10**6,
            help="The most steps of each trial. Default: 100, or 10000 with --until.",
        ),
    ] = None,
    hours: Annotated[
        str | None,
        typer.Option(metavar="H,H,...", help="Hours of people's work that each job would need."),
    ] = None,
    wage: Annotated[
        float | None, typer.Option(min=0, max=1e9, help="The cost of one such hour.")
    ] = None,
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
    name: NameOption = None,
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
    options: dict[str, Any] = {
        "steps": steps or (10_000 if until else 100),
        "repeats": repeats,
        "total_steps": total_steps,
        "wage": wage,
    }
    if until is not None:
        metric, _, value = until.rpartition("=")
        if not metric or "," in value:
            raise BadInput(f"{until!r} must be METRIC=VALUE, such as loss=2.0", field="--until")
        [target] = _parse_numbers("--until", value, float)
        options |= {"metric": metric, "until": target}
    options["batch"] = "fixed" if same_batch else None
    options["hours"] = _parse_numbers("--hours", hours, float) if hours else []
    if not all(0 <= number <= 1e9 for number in (*options["hours"], wage or 0)):
        raise BadInput("these and --wage must be numbers from 0 to 10^9", field="--hours")
    _run_study(
        files,
        _CommonOptions(html, name, dry_run, as_json, state_dir),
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
    name: NameOption = None,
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
    common = _CommonOptions(html, name, dry_run, as_json, state_dir)
    _run_study(
        files,
        common,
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
    raise BadInput(f"{text!r} must have {expected}, with commas between them", field=option)


def _run_study(files: Sequence[Path], common: _CommonOptions, kind: str, **options: Any) -> None:
    """Say what a study may use, run it, print its report, and exit with its verdict's code."""
    # Other commands start faster without these.
    from keepstep.studies.findings import render_page
    from keepstep.studies.runner import StudyRunner
    from keepstep.studies.study import Options

    if not 0 < options["minutes"] <= 10_000:
        raise BadInput(f"{options['minutes']:g} must be above 0, up to 10000", field="--minutes")
    client = connect(common.state_dir)
    runner = StudyRunner(client, kind, files, Options(**options), common.name, show.print_remark)
    for file, (plan, loaded) in zip(files, runner.plans, strict=True):
        if plan["chosen"] and not common.as_json:
            show.print_remark(f"chose {format_settings(plan['chosen'])}; change that in {file}")
        show_plan_warnings(plan, loaded)
    limits = runner.describe_limits()
    if common.dry_run:
        if common.as_json:
            show.print_json({"message": limits, "trials": [one["name"] for one in runner.planned]})
        else:
            show.print_line(limits)
        return
    show.print_remark(limits)
    try:
        report = runner.run()
    except KeyboardInterrupt:
        show.print_remark("\ncancelled the current trial; run this command again to continue")
        raise typer.Exit(show.INTERRUPTED) from None
    if common.as_json:
        show.print_json({**report.data, **asdict(report)})
    else:
        _print_report(report)
    if common.html is not None:
        try:
            common.html.write_text(render_page(report), encoding="utf-8", errors="replace")
        except OSError as error:
            raise BadInput(
                f"{common.html} cannot be written ({error.strerror}); "
                "run this command again with another file; it reuses the finished trials",
                field="--html",
            ) from error
        show.print_remark(f"wrote {common.html}")
    raise typer.Exit(EXIT_CODES.get(report.verdict, 0))


def _print_report(report: Report) -> None:
    for table in report.tables:
        if report.kind == "preflight":  # its advice is too long for columns
            show.print_facts(
                (name, f"{verdict}: {figure} {advice}")
                for name, verdict, figure, advice in table.rows
            )
        else:
            headings = [text.upper() if text.islower() else text for text in table.columns]
            show.print_table(headings, table.rows)
        print()
    if report.bars:
        rows = [
            (bar.name, "#" * max(1, round(BAR_WIDTH * bar.share)), bar.total) for bar in report.bars
        ]
        show.print_table(["JOB", "FULL RUN", "TOTAL COST"], rows)
        print()
    facts = [(report.verdict, report.message)]
    if report.cost:
        facts.append(("trials cost", format_money(report.cost, report.currency)))
    show.print_facts([*facts, *(("note", note) for note in report.notes)])
