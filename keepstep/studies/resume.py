"""The study ``resume``: kill a rank of one trial, and read the server's verification. PURE."""

from __future__ import annotations

from keepstep.protocol.reasons import EventReason, Reason
from keepstep.protocol.sanitizing import quote_job_text
from keepstep.studies.findings import Findings
from keepstep.studies.study import Spec, Study, change_sections
from keepstep.studies.trial import Trial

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
    kill = trial.kill
    if kill and trial.failure and trial.job["reason"] in (Reason.USER_ERROR, Reason.BUDGET_SPENT):
        return "differs", f"The script fails after a restart. {trial.failure}"
    if trial.failure:
        return "unknown", trial.failure
    if kill is None:
        return "unknown", (
            f"The script ended or restarted before its kill, at step {trial.job['best_step']}. "
            f"Let it train for at least {FEWEST_STEPS} steps, and check its events."
        )
    if kill["restored_from"] == "none":
        return "differs", (
            "KeepStep had no state to restore after the kill. "
            "Pass your model, optimizer and data to `run.restore`."
        )
    after = f"After a kill at step {kill['last_step']}"
    for reason in (EventReason.RESUME_DIFFERS, EventReason.LOOP_STARTS_OVER):
        if text := trial.find_event(reason):
            return "differs", f"{after}, training changed. {text}"
    detail = quote_job_text(kill["verification_detail"]).rstrip(".")
    if kill["verification"] not in ("exact", "close"):
        return "unknown", f"{after}, KeepStep could not verify the resume. {detail}."
    if kill["warnings"]:  # they name state that one step may not read
        return "unknown", (
            f"{after}, one repeated step matched, but later ones may not. "
            f"Follow the warning {kill['warnings'][0]['reason']}."
        )
    return str(kill["verification"]), f"{after}, the job resumed. {detail}."
