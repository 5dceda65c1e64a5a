"""After hundreds of faults, the news is still on the first screen."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from api.pages.views.feed import has_overcome
from keepstep.protocol.report import Source
from keepstep.protocol.verification import Verification
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import JobEvent
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.insights.feed import FeedItem
from orchestrator.nodes.model.records import NodeChange, NodeEventRecord, NodeRecord
from orchestrator.nodes.rules.plan import NodePlan
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.orchestrator import make
from tests.orchestrator.database.values import incident
from workers.contract.health import Condition, ConditionStatus, HealthAction, Severity
from workers.contract.messages import FailureClass, FollowUp
from workers.contract.protection import Rollback

RARE = {7: "Diverged", 49: "CheckpointFailed", 50: "SavingOverdue", 51: "SavingResumed"} | dict.fromkeys(range(100, 130), "Slowdown")


def list_overview(html: str) -> list[str]:
    rows = re.findall(r'<tr id="overview-.*?</td>\s*<td>(.*?)</td>', html, re.DOTALL)
    return [" ".join(re.sub("<[^>]*>", "", row).split()) for row in rows]


@pytest.mark.exhaustive
def test_a_bad_month_reads_in_a_minute(server: Running) -> None:
    control, fence = server.control, server.control.lease.require()
    job = replace(control.store.job(server.submit()["id"]), state=JobState.RUNNING, reason="Training")
    events, incidents, losses = [], [], []
    for n in range(400):
        at = control.clock.now() - (400 - n) * 6000
        reasons = filter(None, ["Failure", "Recovered", RARE.get(n), *["CheckpointCommitted"] * 50])
        events += [JobEvent(job.id, at + later, reason, f"number {n}") for later, reason in enumerate(reasons)]
        figures = {"lost_steps": 1, "recovery_seconds": 3.0, "recovered_at": at + 3, "at_least": n == 4}
        incidents.append(incident(job, n, at=at, cause="signal" if n % 4 else "node_lost", action=FollowUp.RESTART, **figures))
        losses += [NodeEventRecord(f"n{n}", at, "NodeLost", "gone")] * (n % 4 == 0)
    incidents[-1] = replace(incidents[-1], verification=Verification.DIFFERS, verification_detail="`model` differs")
    events.append(JobEvent(job.id, at, "ResumeDiffers", "`model` differs. Check it", attempt=2, generation=400))
    events.append(JobEvent(job.id, at - 1, "ReplicasDiffer", "", attempt=1, generation=9))
    repair = Rollback("replicas_differ", 1, 9, good_step=50, bad_step=60, is_done=True)
    events += [JobEvent(job.id, at - 2, "GroupLost", text, attempt=n) for n in (1, 2, 3) for text in ("lost", "waiting")]
    job = replace(job, best_step=1000, checkpoint_step=1000, protection=replace(job.protection, rollbacks=(repair,)))
    control.store.save_update(JobUpdate(job, None, tuple(events), incidents=tuple(incidents)), fence)
    returned = [NodeChange(NodeRecord(name, make.node(name), at), at) for name in ("n0", "n396")]
    for change in returned:
        change.set(ids=(change.record.seen.id,))
    suspect = Condition("Suspect", "", ConditionStatus.TRUE, "FailedJobs", "Jobs fail on it", at, Severity.WARNING, HealthAction.WARN, "")
    returned[0].set(server_conditions=(suspect,))
    control.store.nodes.save(NodePlan(returned, events=losses), fence)

    html = server.http.get("/feed").text
    urgent, over = map(list_overview, html.split("you need not act"))
    assert urgent == ["Diverged", "Warning", "Slowdown 30 times", "Node lost 98 times", "Node problem"]
    assert "Jobs fail on it" in html
    assert over == [
        "Replicas differ",
        "Saving overdue",
        "Interrupted 400 times",
        "Attempt lost 3 times",
        "Save failed",
        "Node lost 2 times",
    ]
    assert ("and 97 other nodes" in html, "A later checkpoint was saved." in html) == (True, True)
    facts = keepstep("get", job.id).stdout
    assert (facts.count("Slowdown"), "Slowdown: number 129" in facts, "SavingOverdue: This is over" in facts) == (1, True, True)
    end = "\n".join(keepstep("incidents", job.id).stdout.splitlines()[-10:])
    assert re.search(r"node_lost +100 +at least 100 +at least 5 min", end)
    assert end.count("`model` differs") == 1
    assert end.splitlines()[-1].startswith("ResumeDiffers: ")


@pytest.mark.slow
def test_people_get_plain_words_and_json_keeps_its_values(server: Running) -> None:
    job = server.control.store.job(server.submit()["id"])
    failure = incident(job, kind=FailureClass.UNKNOWN, restored_from=Source.NONE, resumed_step=0)
    server.control.store.save_update(JobUpdate(job, None, (), incidents=(failure,)), server.control.lease.require())
    assert re.search(" start .* cause unclear: ", keepstep("incidents", job.id).stdout)
    assert '"none"' in keepstep("incidents", job.id, "--json").stdout


@pytest.mark.parametrize(
    ("event", "generation", "state", "reason", "is_over"),
    [
        pytest.param("NonFinite", 2, JobState.SUCCEEDED, "Completed", True, id="rolled back"),
        pytest.param("NonFinite", 2, JobState.RUNNING, "Training", False, id="not past it yet"),
        pytest.param("NonFinite", 3, JobState.SUCCEEDED, "Completed", False, id="NaN after the rollback"),
        ("NonFinite", None, JobState.FAILED, "NonFinite", False),
        ("Unreachable", None, JobState.RUNNING, "Training", True),
        ("Unreachable", None, JobState.RUNNING, "Unreachable", False),
        ("WorkSkipped", 2, JobState.SUCCEEDED, "Completed", False),
    ],
)
def test_what_a_job_has_overcome(event: str, generation: int | None, state: JobState, reason: str, is_over: bool) -> None:
    job = make.job(state, reason=reason)
    job = replace(job, protection=replace(job.protection, rollbacks=(Rollback("non_finite", 1, 2, 50, 60, is_done=True),)))
    item = FeedItem(1, 1.0, event, "", "month", job.id, state, attempt=1, generation=generation)
    assert has_overcome(job, item, [JobEvent(job.id, 2.0, "Diverged", "", attempt=1, generation=2)]) == is_over
