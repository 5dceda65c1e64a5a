"""After hundreds of faults, the news is still on the first screen."""

import re
from dataclasses import replace

import pytest

from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.orchestrator.database.values import incident
from workers.contract.messages import FollowUp
from workers.contract.protection import Rollback

RARE_EVENT_BY_INCIDENT = {7: "Diverged", 49: "CheckpointFailed", 50: "SavingOverdue", 51: "Notice"} | dict.fromkeys(
    range(100, 130), "Slowdown"
)


@pytest.mark.exhaustive
def test_get_and_incidents_summarize_400_faults_and_keep_rare_warnings_visible(server: Running) -> None:
    control, fence = server.control, server.control.lease.require()
    job = replace(control.store.job(server.submit()["id"]), state=JobState.RUNNING, reason="Training")
    events, incidents = [], []
    for n in range(400):
        at = control.clock.now() - (400 - n) * 6000
        reasons = filter(None, ["Failure", "Recovered", RARE_EVENT_BY_INCIDENT.get(n), *["Notice"] * 50])
        events += [JobEvent(job.id, at + later, reason, f"number {n}") for later, reason in enumerate(reasons)]
        figures = {"lost_steps": 1, "recovery_seconds": 3.0, "recovered_at": at + 3, "at_least": n == 4}
        incidents.append(incident(job, n, at=at, cause="signal" if n % 4 else "node_lost", action=FollowUp.RESTART, **figures))
    incidents[-1] = replace(incidents[-1], verification=Verification.DIFFERS, verification_detail="`model` differs")
    events.append(JobEvent(job.id, at, "ResumeDiffers", "`model` differs. Check it", attempt=2, generation=400))
    events.append(JobEvent(job.id, at - 1, "ReplicasDiffer", "", attempt=1, generation=9))
    repair = Rollback("replicas_differ", 1, 9, good_step=50, bad_step=60, is_done=True)
    events += [JobEvent(job.id, at - 2, "NodeLost", text, attempt=n) for n in (1, 2, 3) for text in ("lost", "waiting")]
    job = replace(job, best_step=1000, checkpoint_step=1000, protection=replace(job.protection, rollbacks=(repair,)))
    control.store.save_update(JobUpdate(job, None, tuple(events), incidents=tuple(incidents)), fence)

    facts = keepstep("get", job.id).stdout
    assert (facts.count("Slowdown"), "Slowdown: number 129" in facts, "SavingOverdue: This is over" in facts) == (1, True, True)
    end = "\n".join(keepstep("incidents", job.id).stdout.splitlines()[-10:])
    assert re.search(r"node_lost +100 +at least 100 +at least 5 min", end)
    assert end.count("`model` differs") == 1
    assert end.splitlines()[-1].startswith("ResumeDiffers: ")
