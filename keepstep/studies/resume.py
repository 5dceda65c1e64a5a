"""The study ``resume``: rehearse one trial, and read the server's verdict. PURE."""

from __future__ import annotations

from keepstep.protocol.reasons import EventReason
from keepstep.studies.findings import Findings
from keepstep.studies.study import Spec, Study, Trial, change_sections

QUESTION = "Does it resume exactly?"
FEWEST_STEPS = 3  # two to compare, and one after the kill


def plan_trials(study: Study) -> list[Spec]:
    return [_plan_killed_trial(study, study.options.steps)]


def conclude(study: Study) -> Findings:
    trial = study.run(*plan_trials(study))
    steps = (trial.job["best_step"] or 0) - trial.first_step
    if not trial.failure and not trial.kill and FEWEST_STEPS <= steps < study.options.steps:
        trial = study.run(_plan_killed_trial(study, steps))  # the script ended before the kill
    verdict, message = judge_kill(trial)
    warnings = [
        {"reason": warning["reason"], "message": warning["message"]}
        for warning in trial.job["warnings"]
    ]
    return Findings(
        verdict,
        message,
        notes=[f"Warning {one['reason']}: {one['message']}" for one in warnings],
        data={"step": trial.kill and trial.kill["last_step"], "warnings": warnings},
    )


def _plan_killed_trial(study: Study, steps: int) -> Spec:
    # After an odd number of steps, an epoch has rarely just ended, which would hide lost positions.
    kill_after = max(2, steps * 7 // 10 - 1 | 1)
    spec = study.plan_trial("killed", steps=steps, pauses=[kill_after])
    # With a snapshot after every step, the restart can always repeat one.
    return change_sections(spec, checkpoint={"snapshot_every_steps": 1})


def judge_kill(trial: Trial) -> tuple[str, str]:
    """Return the verdict on a killed trial, and why: "exact", "close", "differs" or "unknown"."""
    rehearsal = trial.job["rehearsal"]
    verdict = rehearsal["verdict"] if rehearsal else None
    if rehearsal is None or verdict is None:
        return "unknown", trial.failure or "The trial ended before its rehearsal had a result."
    if text := trial.find_event(EventReason.LOOP_STARTS_OVER):  # it may show only at the end
        return "differs", f"After the kill, training changed. {text}"
    return "unknown" if verdict == "unverified" else verdict, rehearsal["message"]
