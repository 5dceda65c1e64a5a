"""Trials can write anything into their logs. A study's work stays in proportion to that, and has a limit."""

from __future__ import annotations

import math
import time
import timeit
from unittest.mock import Mock

import pytest

from keepstep.run.reporting.fingerprints import (
    MARK,
    FingerprintKey,
    FingerprintKind,
    FingerprintLimitError,
    StateFingerprints,
    ValueFingerprint,
    format_fingerprints,
    parse_fingerprints,
)
from orchestrator.core.experiments import trials
from orchestrator.core.experiments.studies import resume
from orchestrator.core.experiments.studies.resume import TrialTrace, judge_traces, read_trace
from orchestrator.core.model.states import JobState
from orchestrator.services.jobs.results import measurements
from tests.orchestrator.core.experiments.conftest import Lab
from tests.orchestrator.core.experiments.made_trials import Figures, concluded, study


def make_state(path: str, value: float = 0.0, paths: int = 1) -> StateFingerprints:
    return {
        FingerprintKey(f"{path}/{number}", FingerprintKind.ARRAY): ValueFingerprint(str(value), [value], None) for number in range(paths)
    }


@pytest.mark.slow
@pytest.mark.parametrize(("path", "steps", "ranks", "paths"), [("model", 4000, 1, 1), ("model", 1, 10_000, 1), ("time", 1, 1, 40_000)])
def test_the_comparison_is_not_quadratic(path: str, steps: int, ranks: int, paths: int) -> None:
    def measure(share: float) -> float:
        places = [(step + 1, rank) for step in range(math.ceil(share * steps)) for rank in range(math.ceil(share * ranks))]
        states = [make_state(path, value, math.ceil(share * paths)) for value in (0.0, 1.0, 2.0)]
        traces = [TrialTrace(dict.fromkeys(places, state), (1, 2)) for state in states]
        return timeit.timeit(lambda: judge_traces(*traces), timer=time.thread_time, number=1)

    assert measure(1.0) < 5 * 40 * measure(1 / 40)


def test_paths_that_change_in_each_step_are_not_expanded() -> None:
    trace = TrialTrace({(step, 0): make_state(f"model{step}") for step in range(1500)})
    with pytest.raises(FingerprintLimitError):
        judge_traces(trace, trace)


@pytest.mark.parametrize(("ranks", "paths"), [(1, 11), (4, 3), (11, 0)])
def test_the_logs_of_a_trial_share_one_limit(ranks: int, paths: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resume, "MAX_FINGERPRINTS", 10)
    with pytest.raises(FingerprintLimitError):
        read_trace({(0, rank): "".join(format_fingerprints(1, make_state("model", paths=paths))) for rank in range(ranks)})


def test_forged_lines_count_as_damaged() -> None:
    rows = ['1,"array","",[]', '"a","array",[],[]', *(f'"a","array","",{sketch}' for sketch in ([0] * 17, [[]], [10**400]))]
    lines = ["[" * 100_000, "[0.5,0,[]]", f"[{2**70},0,[]]", *(f"[1,1,[[{row},null]]]" for row in rows)]
    assert not any(parse_fingerprints(MARK + line) for line in lines)


@pytest.mark.slow
def test_truncated_logs_prove_nothing(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(measurements, "FINGERPRINT_BYTES", 0)
    ended = lab.until(lab.submit(command=["train", "3"], study={"kind": "resume"}))
    assert ended.state is JobState.FAILED
    assert "more than KeepStep can compare" in ended.message


def test_a_log_is_searched_for_facts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    read_facts = Mock(wraps=trials.read_facts)
    monkeypatch.setattr(trials, "read_facts", read_facts)
    concluded(study("compare", {"name": "b"}), lambda trial: Figures())
    assert read_facts.call_count == 2
