"""Runs a study on trials with given figures. The server's own spec checks each trial's."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from keepstep.protocol.trial_facts import PreflightProbe, TrialFacts, format_log_line
from keepstep.studies.findings import Findings
from keepstep.studies.runner import KINDS
from keepstep.studies.study import CurvePoint, Options, Reliability, Spec, StudiedJob, Study, Trial
from orchestrator.jobs.spec.job_spec import JobSpec, dump_spec

START_S, NODE_HOUR = 10.0, 36.0


@dataclass(frozen=True)
class Figures:
    """The parts of a step are in seconds. The loss after n steps is ``learns`` / n. ``verdict``: of its rehearsal."""

    compute: float = 1.0
    data_wait: float | None = 0.0
    communication: float | None = 0.0
    batch: int | None = 64
    learns: float = 100.0
    recovery_s: float | None = 5.0
    start_s: float = START_S
    gpu_type: str = "H100"
    is_priced: bool = True
    saves: bool = False
    fails: bool = False
    probe: PreflightProbe | None = None
    last_step: int = 10**9
    verdict: str | None = "exact"
    events: tuple[str, ...] = ()


def validate_spec(given: Spec) -> Spec:
    return dump_spec(JobSpec.model_validate(given))


def run_study(
    kind: str, figures: Callable[[Spec], Figures], *others: Spec, job: Spec | None = None, **options: Any
) -> tuple[Findings, list[Spec]]:
    """Return the findings about the job "a", and the specs of the trials that they needed. Raises NoAnswerError."""
    shared = {"name": "a", "framework": "pytorch", "command": ["train"], "checkpoint": {"every_steps": 100}}
    specs = [shared | {"success": {"steps": 10_001}} | (job or {}), *(shared | other for other in others)]
    ran: list[Spec] = []

    def run(given: Spec) -> Trial:
        if (spec := validate_spec(given)) not in ran:
            ran.append(spec)
        return _make_trial(spec, figures(spec))

    study = Study(f"a-{kind}", [StudiedJob(spec, validate_spec(spec)) for spec in specs], Options(**options), Reliability(), run)
    KINDS[kind].plan_trials(study)
    return KINDS[kind].conclude(study), ran


def _make_trial(spec: Spec, given: Figures) -> Trial:
    resources = spec["resources"]
    steps = min(given.last_step, spec["trial"]["steps"]) if spec["trial"] else 0
    step_s = given.compute + (given.data_wait or 0.0) + (given.communication or 0.0)
    job: Any = {"id": "job-a", "name": spec["name"], "spec": spec, "state": "SUCCEEDED", "reason": "Completed", "attempt": 1}
    job |= {"best_step": steps, "started_at": "then", "origin": None, "world_size": resources["nodes"], "metrics": {}, "warnings": []}
    held_s = given.start_s + steps * step_s
    cost = held_s * resources["nodes"] * max(1, resources["gpus_per_node"]) * NODE_HOUR / 3600
    ledger: Any = {"held_seconds": held_s, "buckets": {"startup": given.start_s}, "currency": "USD"}
    ledger |= {"cost": cost, "missing_prices": []} if given.is_priced else {"cost": None, "missing_prices": ["gpu_hour"]}
    ledger["verdict"] = {"kind": "communication" if given.communication else "compute", "message": ""}
    kill: Any = {"drill": "rehearsal", "recovery_seconds": given.recovery_s, "last_step": 7}
    incidents = [kill] if spec["trial"] and any(pause <= steps for pause in spec["trial"]["pauses"]) else []
    verdict = given.verdict if incidents else None
    job["rehearsal"] = {"verdict": verdict, "message": f"It was {verdict}"} if spec["rehearse"] else None
    if given.fails:
        job |= {"state": "FAILED", "reason": "UserError", "message": "out of memory", "message_source": "control", "best_step": 1}
        return Trial(job, ledger, incidents=incidents)
    if spec["trial"] is None:
        return Trial(job, ledger, logs={0: format_log_line(given.probe) if given.probe else ""})
    parts = {"compute": given.compute, "data_wait": given.data_wait, "communication": given.communication, "checkpoint": 0.0}
    rank: Any = {"mean_step_seconds": step_s, "shares": {name: part and part / step_s for name, part in parts.items()}}
    checkpoint: Any = {"bytes": 10**9, "write_seconds": 2.0} if given.saves else None
    events: Any = [{"reason": reason, "message": f"About {reason}", "source": "control"} for reason in given.events]
    return Trial(
        job,
        ledger,
        ranks=[rank] * resources["nodes"],
        curve=[CurvePoint(step, step * step_s, given.learns / step) for step in range(1, steps + 1)],
        events=events,
        incidents=incidents,
        checkpoint=checkpoint,
        logs={0: format_log_line(TrialFacts(10**9, given.batch, 3 * 10**9))},
        gpu_types=frozenset([given.gpu_type] if resources["gpus_per_node"] else []),
    )
