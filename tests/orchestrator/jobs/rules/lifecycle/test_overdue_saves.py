"""When saving counts as overdue."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from keepstep.protocol.report import MeasuredSaves, ProtectionLevel, ProtectionReport
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.rules.insights.advice import select_job_warnings
from orchestrator.jobs.rules.lifecycle.report_validation import EVENT_REASONS
from orchestrator.notifications.rules import build_job_notifications
from orchestrator.status.rules import find_job_need
from tests.orchestrator.decisions import decide, running
from tests.orchestrator.make import NOW, attempt, group_view, spec
from workers.contract.messages import RankReport, RankState, SafeSteps, SaveProgress
from workers.contract.protection import ProtectionState

StepOf = Callable[[int], int]


def train(
    stored: StepOf = lambda step: step // 100 * 100,
    written: StepOf = lambda step: 0,
    steps: Iterable[int] = range(20, 1000, 20),
    step_s: float = 1.0,
    level: ProtectionLevel = ProtectionLevel.SNAPSHOTS,
    full: range = range(0),
    **checkpoint: Any,
) -> list[JobUpdate]:
    """Return the decisions with events. Reports are an hour apart, which must not matter."""
    decided, found = JobUpdate(running(spec=spec(checkpoint={"every_steps": 100, "every_seconds": 600} | checkpoint)), attempt()), []
    for version, step in enumerate(steps, 1):
        facts = {"safe": SafeSteps(step, step, step), "save_costs": MeasuredSaves(1, 0.01, 0.001)}
        ranks = tuple(RankReport(n, n, f"n{n}", 0, 0, 1, RankState.RUNNING, step_seconds=step_s, **facts) for n in range(2))
        view = group_view(
            version=version, ranks=ranks, step=step, checkpoint_step=stored(step), is_storage_full=step in full,
            saving=SaveProgress(1, written(step), 10**6) if written(step) else None,
            protection=ProtectionState(report=ProtectionReport(level, "", "")),
        )  # fmt: skip
        decided = decide(decided.job, decided.attempt, view, now=NOW + 3600 * version)
        found += [decided] * len(decided.events)
    return found


def stuck_at(first: int, last: int = 10**6) -> StepOf:
    """The stored step stays at ``first`` until training reaches ``last``."""
    return lambda step: first if first <= step < last else step


@pytest.mark.parametrize(
    ("facts", "event_steps"),
    [
        pytest.param({}, [], id="healthy"),
        pytest.param({"stored": stuck_at(100, 700)}, [320, 700], id="checkpoints stop and return"),
        pytest.param({"full": range(40, 160)}, [40, 160], id="a full storage"),
        pytest.param({"full": range(40, 160), "level": ProtectionLevel.OWN_CHECKPOINTS}, [40, 160], id="a full storage without snapshots"),
        pytest.param({"stored": stuck_at(0)}, [240], id="never a checkpoint"),
        pytest.param({"stored": lambda step: step // 400 * 400}, [240, 400, 620, 800], id="two episodes"),
        pytest.param({"stored": lambda step: 15 if step < 500 else 5}, [240], id="a rollback saves nothing"),
        pytest.param({"stored": lambda step: 100, "steps": [*range(100, 221, 20)] * 2}, [], id="repeated steps count once"),
        pytest.param({"stored": stuck_at(100), "steps": [*range(100, 221, 20), *range(160, 400, 20)]}, [320], id="a restart hides nothing"),
        pytest.param({"stored": stuck_at(100), "step_s": 0.01}, [], id="only seconds are at risk"),
        pytest.param({"stored": stuck_at(100), "written": int}, [], id="a slow write"),
        pytest.param({"stored": stuck_at(100), "written": lambda step: step % 60}, [320], id="writes that fail halfway"),
        pytest.param({"stored": stuck_at(100), "every_steps": None, "every_seconds": None}, [], id="no checkpoints wanted"),
        pytest.param({"stored": stuck_at(100), "every_steps": None, "every_seconds": 300}, [720], id="an interval in seconds"),
        pytest.param({"stored": stuck_at(0), "every_steps": "auto"}, [100], id="the first checkpoint of an automatic interval"),
        pytest.param({"steps": [20, 90_000], "stored": stuck_at(0), "step_s": 2.0}, [], id="the server was down"),
        pytest.param({"steps": [20, *[40] * 30, 60]}, [], id="a long evaluation"),
        pytest.param({"stored": stuck_at(0), "level": ProtectionLevel.OWN_CHECKPOINTS}, [], id="a stage without snapshots"),
    ],
)
def test_overdue_saving_has_one_event_at_its_start_and_one_at_its_end(facts: dict[str, Any], event_steps: list[int]) -> None:
    found = [(each.job.step, each.events[0].reason) for each in train(**facts)]
    assert found == list(zip(event_steps, ["SavingOverdue", "Notice"] * 2, strict=False))


def test_the_owner_learns_the_risk_and_the_end() -> None:
    begun, ended = train(stored=stuck_at(100, 700))
    (notification,) = build_job_notifications(begun)
    assert "no checkpoint for 220 steps" in notification.text
    assert [select_job_warnings(each.job, begun.events)[0].message.startswith("This is over") for each in (begun, ended)] == [False, True]
    assert build_job_notifications(ended) == []
    assert "SavingOverdue" not in EVENT_REASONS  # a job cannot forge it


def test_a_full_storage_needs_action_until_a_write_works() -> None:
    begun, ended = train(full=range(40, 160))
    (notification,) = build_job_notifications(begun)
    assert "its storage is full" in notification.text
    assert find_job_need(begun.job, (), NOW).kind == "storage_full"
    assert find_job_need(ended.job, (), NOW) is None
    assert select_job_warnings(ended.job, begun.events)[0].message.startswith("This is over")
