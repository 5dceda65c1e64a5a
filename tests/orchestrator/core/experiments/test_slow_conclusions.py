"""Trials choose how long their study takes to conclude, so other sets must not wait for that."""

from __future__ import annotations

import threading
import time
from unittest.mock import Mock

import pytest

from keepstep.schemas import Findings
from orchestrator.core.experiments.findings import build_findings
from orchestrator.core.experiments.studies import resume, rule
from orchestrator.core.experiments.trials import StudyContext
from orchestrator.core.model.states import JobState
from orchestrator.loop.experiment_loop import _ConclusionRunner
from tests.orchestrator import make
from tests.orchestrator.core.experiments.conftest import Lab


@pytest.mark.slow
def test_a_slow_conclusion_delays_neither_a_sweep_nor_a_cancel(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    began, may_end = threading.Event(), threading.Event()

    def conclude(trials: StudyContext) -> Findings:
        trials.run("undisturbed")
        began.set()
        assert may_end.wait(20)
        return build_findings("exact", "done")

    monkeypatch.setitem(rule.KINDS, "resume", rule.StudyDefinition(resume.plan_trials, conclude))
    kept, cancelled = (lab.submit(command=["train", "3"], study={"kind": "resume"}) for _ in range(2))
    lab.until(kept, lambda _: began.is_set())
    assert lab.until(lab.submit(command=["train", "3"], sweep={"parameters": {"X": [1]}})).state is JobState.SUCCEEDED
    lab.service.cancel(cancelled.id)
    assert lab.until(cancelled).state is JobState.CANCELLED
    may_end.set()
    assert lab.until(kept).message == "done"


@pytest.mark.slow
def test_a_suspended_study_does_not_conclude_again_and_again(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    began, may_end = threading.Event(), threading.Event()

    def conclude(trials: StudyContext) -> Findings:
        trials.run("undisturbed")
        began.set()
        assert may_end.wait(20)
        trials.run("repeated")
        return build_findings("exact", "done")

    monkeypatch.setitem(rule.KINDS, "resume", rule.StudyDefinition(resume.plan_trials, conclude))
    study = lab.submit(command=["train", "3"], study={"kind": "resume"})
    lab.until(study, lambda _: began.is_set())
    lab.service.suspend(study.id)
    may_end.set()
    assert lab.until(study, lambda job: job.state is JobState.SUSPENDED).set_state.started == 1
    began.clear()
    lab.until(study, lambda _: began.is_set())  # once more, because saving the state has changed the study
    began.clear()
    lab.look(5)
    assert not began.is_set()
    lab.service.resume(study.id)
    assert lab.until(study).message == "done"


def test_a_decision_for_other_inputs_is_dropped() -> None:
    conclusions, job, may_end = _ConclusionRunner(), make.job(), threading.Event()
    assert conclusions.get(job, "held", Mock(side_effect=may_end.wait)) is None
    may_end.set()
    while (decision := conclusions.get(job, "free", Mock(return_value="new"))) is None:
        time.sleep(0.01)
    assert decision == "new"
