"""Which actions a job offers. PURE."""

from __future__ import annotations

from keepstep.schemas.drills import Fault
from orchestrator.core.lifecycle.allowed_requests import Effect, Verb, effect
from orchestrator.core.model.entities import Job
from orchestrator.core.model.states import Desired, JobState

FAULTS: dict[Fault, str] = {
    "kill": "Kill the rank",
    "stop": "Freeze the rank with SIGSTOP",
    "hang": "Make the rank hang",
    "oom": "Let the rank run out of memory",
    "exit": "Let the rank exit",
    "agent": "Kill the agent on the rank’s node",
    "corrupt_checkpoint": "Damage the newest checkpoint for good",
}
ORDER = (Verb.SUSPEND, Verb.RESUME, Verb.RETRY, Verb.CANCEL, Verb.DELETE)  # the harmful ones last


def offered(job: Job) -> list[str]:
    """Return the actions that would change the job now."""
    trains = job.state is JobState.RUNNING and job.desired is Desired.RUN and job.set_state is None
    return ["drill"] * trains + [str(verb) for verb in ORDER if effect(verb, job) is Effect.DOES]
