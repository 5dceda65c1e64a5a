"""Judges how a case of `keepstep doctor --gpu` went, and what its saves and its restart cost. PURE.

A *bare* run is the same training under torchrun, without faults and without KeepStep's saves. We
compare whole steps, so a cost includes waits for the GIL, the copy engine and memory.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, median
from typing import Any

from api.cli.gpu_doctor.cases import Case
from api.cli.gpu_doctor.checks import AcceptanceCheck
from keepstep.common.formatting import format_decimal_bytes, format_duration
from keepstep.schemas import Checkpoint, Incident

HANG_LIMIT_S = 90  # the jobs' limit for a hang without proof
PASSING_SHARE = 0.9  # of the right resumes must be `exact` or `close`
MEMORY_TOLERANCE = 1.02  # the allocator rounds each tensor up
WARM_UP_STEPS = 20
WARM_UP_SNAPSHOTS = 2  # they also reserve memory
EXCERPT_LINES = 40
# A fault -> the class and the cause of its incident. All other faults are kills.
INCIDENT_BY_FAULT = {
    "freeze": ("infrastructure", "hang"),
    "assert": ("user_error", "exception"),
    "out of memory": ("out_of_memory", "exception"),
}
KILLED = ("infrastructure", "signal")
REPORT_REMEDY = "send this report to KeepStep's maintainers"


@dataclass(frozen=True)
class CaseResult:
    """How a job or a bare run went.

    ``problem``: why it did not succeed. ``reports``: what its ranks have printed for the doctor.
    ``warnings``: about snapshots. ``node_problems``: why the node takes no jobs afterward.
    """

    problem: str | None
    ranks: int = 0
    reports: Sequence[Mapping[str, Any]] = ()
    log: str = ""
    incidents: Sequence[Incident] = ()
    warnings: Sequence[str] = ()
    checkpoints: Sequence[Checkpoint] = ()
    node_problems: Sequence[str] = ()

    def newest_by_rank(self, name: str) -> dict[int, Any]:
        return {report["rank"]: report[name] for report in self.reports if name in report}

    def list_steps(self, start: int) -> list[Mapping[str, Any]]:
        """Return the last rank's reports of its steps, in the start with this number."""
        wanted = (self.ranks - 1, start)
        return [
            one for one in self.reports if "step" in one and (one["rank"], one["start"]) == wanted
        ]

    def measure_steps(self, first_step: int) -> list[float]:
        """Return the seconds of the first start's steps that follow ``first_step``."""
        ends = [one["at"] for one in self.list_steps(0) if one["step"] >= first_step]
        return [later - earlier for earlier, later in pairwise(ends)]

    def measure_restart(self) -> float:
        """Return the seconds from the first fault to the end of the next step."""
        fault = next(report for report in self.reports if "fault" in report)
        return float(self.list_steps(1)[0]["at"] - fault["at"])


def judge_case(case: Case, job: CaseResult, bare: CaseResult | None) -> AcceptanceCheck:
    """Return the line of a case. ``bare``: its bare run, if it has one."""
    if bare and bare.problem:
        return _fail(case, bare.problem, bare)
    problem = next(_iter_problems(case, job, bare), None)
    if problem:
        return _fail(case, problem, job)
    outcomes = Counter(map(_describe_outcome, case.faults, job.incidents, strict=True))
    facts = [text if count == 1 else f"{text} ({count} times)" for text, count in outcomes.items()]
    if case.is_exact:
        facts.append("the weights of a bare run")
    return AcceptanceCheck(case.name, "pass", "; ".join(facts))


def _describe_outcome(fault: str, incident: Incident) -> str:
    return f"{fault}: {incident['verification'] or incident['class']}"


def _fail(case: Case, detail: str, result: CaseResult) -> AcceptanceCheck:
    """Return a failed check, with what the incidents say and the end of the log."""
    lines = [one["verification_detail"] or one["message"] for one in result.incidents]
    lines += result.log.splitlines()[-EXCERPT_LINES:]
    return AcceptanceCheck(case.name, "fail", detail, REPORT_REMEDY, "\n".join(lines))


def _iter_problems(case: Case, job: CaseResult, bare: CaseResult | None) -> Iterator[str]:
    """Yield what is wrong. Ask only for the first, because later checks rely on earlier ones."""
    must_fail = "assert" in case.faults
    if job.problem and not (must_fail and job.incidents):
        yield job.problem
    if len(job.incidents) != len(case.faults):
        yield f"{len(job.incidents)} incidents after {len(case.faults)} faults"
    for (fault, step), incident in zip(case.plan["faults"], job.incidents, strict=True):
        yield from (f"{fault}: {text}" for text in _iter_misjudgments(fault, step, incident, job))
    yield from (f"the node is out of service: {why}" for why in job.node_problems)
    if must_fail:
        return
    yield from _iter_wrong_resumes(case, job.incidents)
    devices = list(job.newest_by_rank("device").values())
    if len(set(devices)) < len(devices):
        yield f"ranks share a GPU: {', '.join(devices)}"
    if not case.may_block:
        yield from job.warnings
    # Stop after the resume's first step: in its second, DDP may hold two sets of buckets.
    first_bytes = job.list_steps(0)[-1]["peak_bytes"]
    resumed_bytes = job.list_steps(1)[0]["peak_bytes"]
    if resumed_bytes > first_bytes * MEMORY_TOLERANCE:
        resumed, first = map(format_decimal_bytes, (resumed_bytes, first_bytes))
        yield f"the resume needed {resumed} of GPU memory, but the first start only {first}"
    weights = job.newest_by_rank("weights")
    if case.is_exact and not (bare and weights and weights == bare.newest_by_rank("weights")):
        yield "the final weights are not those of a bare run"


def _iter_misjudgments(fault: str, step: int, incident: Incident, job: CaseResult) -> Iterator[str]:
    """Check that KeepStep has named the fault's cause and its rank."""
    expected = (*INCIDENT_BY_FAULT.get(fault, KILLED), job.ranks - 1)
    found = (incident["class"], incident["cause"], incident["blamed_rank"])
    if found != expected:
        yield "{}, {}, rank {} instead of {}, {}, rank {}".format(*found, *expected)
    # A GPU reports an error late, so a rank may finish the step of its fault.
    if not step - 1 <= (incident["last_step"] or 0) <= step:
        yield f"the job failed after step {incident['last_step']}, before the doctor's fault"
    if incident["phases_ms"].get("detect", 0) >= HANG_LIMIT_S * 1000:
        yield (
            f"only the time limit of {HANG_LIMIT_S} s ended the hang. Let processes read each "
            "other's memory (in a container: --cap-add SYS_PTRACE)"
        )


def _iter_wrong_resumes(case: Case, incidents: Sequence[Incident]) -> Iterator[str]:
    """Check where each resume came from, and what its repeated step showed."""
    passing = ("exact",) if case.is_exact else ("exact", "close")
    has_passed = []
    for fault, incident in zip(case.faults, incidents, strict=True):
        verification = incident["verification"]
        has_forgotten = fault.startswith("forget")
        if incident["restored_from"] != "memory":
            yield f"{fault}: the state came from {incident['restored_from']}, not from memory"
        if has_forgotten != (verification == "differs"):
            yield f"{fault}: the resume was judged {verification}"
        if not has_forgotten:
            has_passed.append(verification in passing)
    if sum(has_passed) < PASSING_SHARE * len(has_passed):
        yield f"only {sum(has_passed)} of {len(has_passed)} resumes were {' or '.join(passing)}"


def measure_save(result: CaseResult, every: int) -> float:
    """Return the seconds that training loses per save, with a save each ``every`` steps."""
    seconds = result.measure_steps(WARM_UP_SNAPSHOTS * every + every // 2)
    seconds = seconds[: len(seconds) // every * every]
    return (fmean(seconds) - median(seconds)) * every


def judge_costs(case: Case, job: CaseResult, bare: CaseResult) -> Iterator[AcceptanceCheck]:
    """Report the costs in a job that has succeeded. No time is too long to pass."""
    assert case.snapshot_every is not None
    step_s, bare_s = (median(run.measure_steps(WARM_UP_STEPS)) for run in (job, bare))
    change = f"{100 * (step_s / bare_s - 1):+.1f} %"
    detail = f"{format_duration(bare_s)} bare, {format_duration(step_s)} in a job ({change})"
    yield AcceptanceCheck("step", "pass", detail, figures={"bare_s": bare_s, "step_s": step_s})
    cost_s = measure_save(job, case.snapshot_every)
    detail = f"adds {cost_s * 1000:.0f} ms to the steps"
    yield AcceptanceCheck("snapshot", "pass", detail, figures={"cost_s": cost_s})
    for checkpoint in job.checkpoints[:1]:
        write_s = checkpoint["write_seconds"]
        detail = (
            f"{format_decimal_bytes(checkpoint['bytes'])} written in {format_duration(write_s)}"
        )
        yield AcceptanceCheck("checkpoint", "pass", detail, figures={"write_s": write_s})
    restart_s = job.measure_restart()
    detail = f"{format_duration(restart_s)} from the kill to the next step"
    yield AcceptanceCheck("restart", "pass", detail, figures={"restart_s": restart_s})
