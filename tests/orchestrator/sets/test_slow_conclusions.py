"""Trials choose how long their study takes to conclude, so other sets must not wait for that."""

from __future__ import annotations

import threading

import pytest

from keepstep.client.answers import Findings
from orchestrator.core.sets.findings import findings
from orchestrator.core.states import JobState
from orchestrator.core.studies import resume, rule
from orchestrator.core.studies.trials import Trials
from tests.orchestrator.sets.conftest import Lab


def test_a_slow_conclusion_delays_neither_a_sweep_nor_a_cancel(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    began, may_end = threading.Event(), threading.Event()

    def conclude(trials: Trials) -> Findings:
        trials.run("undisturbed")
        began.set()
        assert may_end.wait(20)
        return findings("exact", "done")

    monkeypatch.setitem(rule.KINDS, "resume", rule.Kind(resume.planned, conclude))
    kept, cancelled = (lab.submit(command=["train", "3"], study={"kind": "resume"}) for _ in range(2))
    lab.until(kept, lambda _: began.is_set())
    assert lab.until(lab.submit(command=["train", "3"], sweep={"parameters": {"X": [1]}})).state is JobState.SUCCEEDED
    lab.service.cancel(cancelled.id)
    assert lab.until(cancelled).state is JobState.CANCELLED
    may_end.set()
    assert lab.until(kept).message == "done"
