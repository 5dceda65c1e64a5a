"""Fingerprints of real trainings get the right verdict, and the verdict names the cause."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch

from keepstep.frameworks.pytorch.loaders.replay import warn_state_lost
from keepstep.protocol.reasons import EventReason
from keepstep.run.reporting.fingerprints import LINE_BYTES, fingerprint_state, format_fingerprints, parse_fingerprints
from orchestrator.core.experiments.studies.resume import (
    ResumeStudyResult,
    TrialTrace,
    TrialWarning,
    choose_pause_steps,
    judge_traces,
    judge_undisturbed,
    read_trace,
)
from orchestrator.core.experiments.trials import trial_spec
from orchestrator.core.spec.experiments import Study
from orchestrator.core.spec.job_spec import JobSpec
from tests.keepstep.client.traces import EVENTS, trace_of
from tests.keepstep.warm import Warm

STEPS, KILL, SUSPEND = 30, 11, 19


@cache
def train(run: int, noise: float = 0.0, fault: str | None = None, unsaved: str = "") -> TrialTrace:
    """Train a small network. ``run`` seeds the ``noise`` of its gradients. ``fault`` happens at the first restart; None: no restarts."""
    torch.manual_seed(0)
    inputs, jitter = torch.randn(STEPS + 1, 16, 8), torch.Generator().manual_seed(run)
    model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 8))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    logs, position, seen = dict.fromkeys([(0, 0), (1, 0), (2, 0)], ""), 0, 0
    for step in range(1, STEPS + 1):
        if step == KILL + 1:
            if fault == "optimizer":
                optimizer.state.clear()
            if fault == "weights":
                model[0].reset_parameters()
            if fault == "random":
                torch.rand(1)
            position, seen = 0 if fault == "data" else position, 0 if fault == "counter" else seen
        if step == KILL + 6 and fault != "schedule":
            optimizer.param_groups[0]["lr"] = 0.005
        optimizer.zero_grad()
        loss = (model(inputs[position]) - inputs[position].sin()).square().mean()
        loss.backward()
        for weight in model.parameters():
            weight.grad += noise * weight.grad.std() * torch.randn(weight.shape, generator=jitter)
        optimizer.step()
        position, seen = position + 1, seen + 1
        history = "".join(json.dumps({"step": each, "eval_runtime": run + 0.5}) + "\n" for each in range(step))
        parts = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "data": {"position": position}}
        parts |= {"trainer": {"history": history, "best": f"/jobs/job-{run}/best.pt"}, "random": {"torch": torch.get_rng_state()}}
        metrics = {"loss": loss.item(), "seen": float(seen), "tokens": 1000.0 + run}
        state = fingerprint_state([(name, part) for name, part in parts.items() if name != unsaved], metrics, [f"job-{run}"])
        logs[0 if fault is None else (step > KILL) + (step > SUSPEND), 0] += "".join(format_fingerprints(step, state))
    return read_trace(logs, (), () if fault is None else EVENTS)


def study(fault: str, noise: float = 0.0, unsaved: str = "", run: int = 0) -> ResumeStudyResult:
    return judge_traces(train(run, noise, None, unsaved), train(run + 1, noise, fault, unsaved), train(run + 2, noise, None, unsaved))


@pytest.mark.exhaustive
@pytest.mark.parametrize("noise", [0.0, 1e-6, 0.1])
@pytest.mark.parametrize(
    ("fault", "step", "part"),
    [
        ("optimizer", KILL + 1, "optimizer"),
        ("weights", KILL + 1, "model"),
        ("data", KILL + 1, "data"),
        ("schedule", KILL + 6, "optimizer"),
        ("counter", KILL + 1, "metrics"),
    ],
)
def test_the_first_step_and_the_cause_are_named(fault: str, step: int, part: str, noise: float) -> None:
    answer = study(fault, noise)
    assert (answer.verdict, answer.step, answer.part) == ("differs", step, part), answer.message


@pytest.mark.slow
def test_warnings_decide_only_if_they_are_certain(capsys: pytest.CaptureFixture[str]) -> None:
    def verdict(reason: EventReason, text: str) -> str:
        return judge_traces(train(0), replace(train(1, fault=""), warnings=(TrialWarning(reason, text),))).verdict

    warn_state_lost(lambda _, text: print(text), "an average", "Do something")
    assert verdict(EventReason.STATE_NOT_SAVED, capsys.readouterr().out) == "exact"
    assert verdict(EventReason.STATE_NOT_SAVED, "ema is in no part") == verdict(EventReason.LOOP_STARTS_OVER, "") == "differs"


def test_a_trial_that_proves_nothing_is_never_exact() -> None:
    undisturbed, disturbed = train(0), train(1, fault="")
    gap = {place: state for place, state in disturbed.states.items() if place != (20, 0)}
    for changes in ({"events": frozenset()}, {"resumed": (0, SUSPEND)}, {"states": gap}, {"states": {}}):
        assert judge_traces(undisturbed, replace(disturbed, **changes), train(2)).verdict == "unknown"
    shorter = replace(undisturbed, states={place: state for place, state in undisturbed.states.items() if place[0] <= 25})
    assert "went on to step 30, but it should end at step 25" in judge_traces(shorter, disturbed).message
    only_metrics = TrialTrace({(step, 0): fingerprint_state([], {"loss": 1.0}, []) for step in (1, 2, 3)})
    assert "never calls `run.restore`" in judge_undisturbed(only_metrics).message
    assert judge_undisturbed(TrialTrace({(1, 0): undisturbed.states[1, 0]})).verdict == "unknown"
    assert judge_undisturbed(undisturbed) is None


def test_pauses_leave_steps_before_between_and_after() -> None:
    assert all(0 < choose_pause_steps(steps)[0] < choose_pause_steps(steps)[1] < steps for steps in range(3, 300))


def test_lines_survive_other_output_and_damage() -> None:
    state = fingerprint_state([("model", {"x" * length: np.arange(70.0) for length in range(1, 300)})], {"loss": float("nan")}, [])
    lines = list(format_fingerprints(7, state))
    assert max(map(len, lines)) <= LINE_BYTES
    assert parse_fingerprints("".join(f"50 %|##{line[:-1]} 3 it/s\n" for line in lines)) == {7: state}
    assert parse_fingerprints("".join([lines[0][:90], *lines[1:]])) == {}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64, torch.complex64, torch.int64])
def test_one_changed_element_changes_the_fingerprint(dtype: torch.dtype) -> None:
    array = torch.ones(300, 300, dtype=dtype).T
    before = fingerprint_state([("model", array)], {}, [])
    assert fingerprint_state([("model", array.contiguous())], {}, []) == before
    array[-1, -1] = 2
    assert fingerprint_state([("model", array)], {}, []) != before


def test_a_trial_stays_out_of_the_storage_of_the_job() -> None:
    job = {"name": "n" * 200, "framework": "plain", "command": ["x"], "checkpoint": {"storage": "s3://real/models"}}
    spec = trial_spec(
        JobSpec.model_validate(job | {"restart": {"max_infrastructure": 0}}), Study(kind="resume"), "disturbed", pauses=[3, 5]
    )
    assert (spec.checkpoint.storage, spec.restart.max_infrastructure > 0) == (None, True)


@pytest.mark.exhaustive
def test_ranks_log_their_own_state(warm: Warm, shm: Path) -> None:
    answer = judge_traces(trace_of(warm, shm, 2, "train_studied.py -", [6]), trace_of(warm, shm, 2, "train_studied.py -", [3, 6]))
    assert (answer.verdict, answer.step, answer.part, answer.rank) == ("differs", 4, "noise", 1), answer.message
