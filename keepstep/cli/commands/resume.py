"""study resume: compare a short training that is killed and suspended with an undisturbed one."""

from __future__ import annotations

from dataclasses import asdict
from itertools import product
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.commands import show
from keepstep.cli.commands.options import AsJson, SpecFile, StateDir
from keepstep.cli.commands.trials import Trials, failure, job_step, trials_of
from keepstep.client.client import Client
from keepstep.client.errors import ApiError
from keepstep.client.resume import FEWEST_STEPS, NO_STEPS, Answer, Trace, TrialWarning, epoch_ends, judge, judge_alone, pauses, read_trace
from keepstep.rank.roles import serves
from keepstep.reasons import Reason

if TYPE_CHECKING:
    from keepstep.client.answers import Job, Rank

EXIT_CODES = {"exact": 0, "close": 0, "differs": 1, "unknown": 3}
SCRIPT_FAILED = (Reason.USER_ERROR, Reason.NO_PROGRESS)
JOB_CHANGED = ("job_not_running", "drill_not_possible", "job_is_final", "job_is_cancelling")  # since we last looked
SHOWN = 6  # paths


def resume(
    file: SpecFile,
    steps: Annotated[int, typer.Option(min=FEWEST_STEPS, max=2000, help=f"Steps of each trial, {FEWEST_STEPS} to 2000.")] = 100,
    seed: Annotated[int, typer.Option(min=0, max=2**32 - 1, help="The seed at the first start, unless your script sets one.")] = 0,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check that a job resumes exactly.

    Runs the first steps of the job undisturbed, and again with a kill and a suspend. If they differ, a second undisturbed trial shows how
    much of that is noise. Ctrl-C cancels the trials.

    Exit codes: 0 exact, or as close as two undisturbed runs; 1 it differs; 3 the trials cannot be compared; 2 not accepted.
    """
    with trials_of(file, state_dir) as trials:
        answer = _study(trials, steps, seed)
    if as_json:
        show.as_json(asdict(answer) | {f"{variant}_job": job["id"] for variant, job in trials.jobs.items()})
    else:
        _print(answer)
    raise typer.Exit(EXIT_CODES[answer.verdict])


def _study(trials: Trials, steps: int, seed: int) -> Answer:
    """Run one trial after the other, because the first shows how long the script trains, and all may use the same files."""

    def run(variant: str, pauses: tuple[int, ...] = ()) -> Trace | Answer:
        job = trials.submit(variant, steps=steps, seed=seed, fingerprints=True, pauses=pauses)
        return _outcome(trials.client, trials.wait(job, _Disturber(trials.client)))

    if isinstance(undisturbed := run("undisturbed"), Answer):
        return undisturbed
    if answer := judge_alone(undisturbed):
        return answer
    if isinstance(disturbed := run("disturbed", pauses(len(undisturbed.steps), epoch_ends(undisturbed))), Answer):
        return disturbed
    if (answer := judge(undisturbed, disturbed)).verdict == "exact":
        return answer
    repeated = run("repeated")
    return repeated if isinstance(repeated, Answer) else judge(undisturbed, disturbed, repeated)


class _Disturber:
    """Kills a rank at the first pause of a trial. At the second one, suspends the job and resumes it."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._done: set[int] = set()  # generations

    def __call__(self, job: Job) -> None:
        generation, pauses = job["generation"], job["spec"]["trial"]["pauses"]
        if job["state"] == "SUSPENDED" and pauses:
            self._client.resume(job["id"])
        elif 0 <= generation < len(pauses) and generation not in self._done:
            step = job_step(job, pauses[generation])
            ranks = _training_ranks(self._client, job)
            if {(rank["generation"], rank["step"], rank["phase"]) for rank in ranks} == {(generation, step, "eval")}:
                self._disturb(job, ranks[-1]["rank"], step)

    def _disturb(self, job: Job, rank: int, step: int) -> None:
        kill = job["generation"] == 0
        try:
            if kill:
                self._client.drill(job["id"], "kill", rank)
            else:
                self._client.suspend(job["id"])
        except ApiError as error:
            if error.code not in JOB_CHANGED:
                raise
            return
        self._done.add(job["generation"])
        show.remark(f"{job['name']} ({job['id']}): {f'killed rank {rank}' if kill else 'suspending'} after step {step}")


def _training_ranks(client: Client, job: Job) -> list[Rank]:
    return [rank for rank in client.ranks(job["id"]) if not serves(rank["role"])]


def _outcome(client: Client, job: Job | None) -> Trace | Answer:
    """Return what an ended trial recorded, or the answer if it is of no use."""
    if job is None:
        return Answer("unknown", NO_STEPS)
    warnings = [TrialWarning(event["reason"], event["message"]) for event in job["warnings"]]
    if problem := failure(job):
        if job["spec"]["trial"]["pauses"] and job["generation"] > 0 and job["reason"] in SCRIPT_FAILED:
            return Answer("differs", f"The script fails after a restart. {problem}", warnings=warnings)
        return Answer("unknown", problem, warnings=warnings)
    if not job["best_step"]:
        return Answer("unknown", NO_STEPS)
    places = product(range(job["generation"] + 1), [rank["rank"] for rank in _training_ranks(client, job)])
    logs = {(generation, rank): client.logs(job["id"], rank, generation) for generation, rank in places}
    return read_trace(logs, warnings, [event["reason"] for event in client.events(job["id"])])


def _print(answer: Answer) -> None:
    facts: list[tuple[str, str]] = [(answer.verdict, answer.message)]
    others = list(dict.fromkeys(each.path for each in answer.differences))[1:]
    for name, paths in (("also differ", others), ("no effect", answer.ignored)):
        if paths:
            facts.append((name, ", ".join(paths[:SHOWN]) + (f" and {len(paths) - SHOWN} more" if len(paths) > SHOWN else "")))
    show.facts(facts + [("warning", f"{warning.reason}: {warning.message}") for warning in answer.warnings])
