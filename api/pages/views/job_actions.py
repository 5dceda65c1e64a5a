"""Which actions a job offers. PURE."""

from __future__ import annotations

from keepstep.schemas.drills import DrillFault
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.allowed_requests import JobVerb, VerbEffect, find_verb_effect

FAULTS: dict[DrillFault, str] = {
    "kill": "Kill the rank",
    "stop": "Freeze the rank with SIGSTOP",
    "hang": "Make the rank hang",
    "oom": "Let the rank run out of memory",
    "exit": "Let the rank exit",
    "agent": "Kill KeepStep’s process on the rank’s node",
    "gpu": "Play a fatal GPU fault on the rank’s node, for all its jobs",
    "corrupt_checkpoint": "Damage the newest checkpoint for good",
}
# The harmful ones last.
ORDER = (JobVerb.SUSPEND, JobVerb.RESUME, JobVerb.RETRY, JobVerb.CANCEL, JobVerb.DELETE)


def list_job_actions(job: Job) -> list[str]:
    """Return the actions that would change the job now."""
    actions = [str(verb) for verb in ORDER if find_verb_effect(verb, job) is VerbEffect.DOES]
    if job.state is JobState.RUNNING and job.stop is None:
        return ["drill", *actions]
    return actions
