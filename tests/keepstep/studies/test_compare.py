"""What the study compare concludes. Unless a case changes it, a job has 10,001 steps of 1 s, starts in 10 s, and pays 0.01 per second."""

from dataclasses import replace
from typing import Any

import pytest

from keepstep.studies.study import NoAnswerError, Spec
from tests.keepstep.studies.made_trials import Figures, run_study

BASE = Figures(learns=60)
FAST = replace(BASE, compute=0.5)
UNKNOWN_BATCH = replace(FAST, batch=None)
RIVAL = {"name": "b", "framework": "jax", "command": ["other"]}
TARGET = {"until": 2.0}


def with_gpus(count: int) -> dict[str, Any]:
    return {"resources": {"gpus_per_node": count}}


def compare(b: Figures, a: Figures = BASE, rival: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    found, _ = run_study("compare", lambda spec: b if spec["framework"] == "jax" else a, RIVAL | (rival or {}), **fields)
    return {**vars(found), **found.data}


@pytest.mark.parametrize(
    ("b", "fields", "winner", "cost_of_b"),
    [
        pytest.param(replace(FAST, start_s=300), TARGET, "b", 53.0, id="a slow start with fast steps"),
        pytest.param(replace(FAST, start_s=300), {"total_steps": 101}, "a", 3.5, id="a slow start with fast steps in a short run"),
        pytest.param(Figures(compute=2, batch=256), {}, "b", 50.1, id="a larger batch with slower steps"),
        pytest.param(Figures(compute=0.5, batch=16), {}, "a", 200.1, id="a smaller batch with faster steps"),
        pytest.param(FAST, {"job": with_gpus(1), "rival": with_gpus(4)}, "a", 200.4, id="more GPUs that end first"),
        pytest.param(FAST, {"rival": {"success": {"steps": 50_000}}}, "b", 50.1, id="another length"),
        pytest.param(FAST, {"job": {"success": {}}, "rival": {"success": {"steps": 2001}}}, "b", 10.1, id="only b has a length"),
        pytest.param(FAST, {"job": {"success": {}}, **TARGET}, "b", 0.27, id="the target is the end"),
        pytest.param(FAST, {"hours": [1, 2], "wage": 80}, "a", 210.1, id="more work for people"),
        pytest.param(replace(FAST, learns=70), TARGET, "b", 50.1, id="b learns a little more slowly"),
        pytest.param(replace(FAST, learns=180), TARGET, "a", 148.5, id="b learns three times as slowly"),
        pytest.param(UNKNOWN_BATCH, TARGET, "b", 50.1, id="an unknown batch with a target"),
        pytest.param(UNKNOWN_BATCH, {"batch": "fixed"}, "b", 50.1, id="an unknown batch that is the same"),
    ],
)
def test_the_lowest_total_for_equal_work_wins(b: Figures, fields: dict[str, Any], winner: str, cost_of_b: float) -> None:
    found = compare(b, **fields)
    assert (found["winner"], found["jobs"][1]["total_cost"]) == (winner, pytest.approx(cost_of_b, rel=0.001))
    assert found["message"].startswith(f"Use {winner} (")


@pytest.mark.parametrize(
    ("b", "fields", "verdict", "words"),
    [
        (FAST, {}, "winner", "Use b (JAX): its full run costs 50.10 USD, against 100.10 USD for a ("),
        (FAST, {"repeats": 1}, "winner", "the noise is unknown"),
        (Figures(compute=1.2, learns=180), TARGET, "winner", "up to loss 2, b costs 356.19 USD for the same result."),
        (Figures(compute=0.97), {}, "tie", "b (JAX) is within the noise of a"),
        (Figures(compute=0.5, learns=900), TARGET, "winner", "b did not reach loss 2 in every trial, and may cost more"),
        (BASE, {"a": Figures(learns=900), **TARGET}, "winner", "Use b (JAX): its full run costs 100.10 USD"),
        (Figures(compute=0.1, batch=8, learns=480), TARGET, "unknown", "allow more than --steps 100"),
        (FAST, {"until": 0.1}, "unknown", "a and b did not reach loss 0.1"),
        (replace(FAST, is_priced=False), {"job": with_gpus(1), "rival": with_gpus(4)}, "winner", "against 5.57 GPU hours for b"),
        (Figures(is_priced=False, gpu_type="T4"), {"job": with_gpus(1), "rival": with_gpus(1)}, "unknown", "a price is missing"),
    ],
)
def test_the_message_gives_the_verdict_and_its_reason(b: Figures, fields: dict[str, Any], verdict: str, words: str) -> None:
    found = compare(b, **fields)
    assert (found["verdict"], words in found["message"]) == (verdict, True), found["message"]


def test_ranges_that_overlap_are_a_tie() -> None:
    step_s = {"a-compare-b1": 0.5, "a-compare-b2": 0.6, "a-compare-b3": 1.1}
    found, _ = run_study("compare", lambda spec: Figures(step_s.get(spec["name"], 1.0)), RIVAL)
    assert (found.verdict, found.data["winner"]) == ("tie", None)


@pytest.mark.parametrize(
    ("given", "fields", "words", "trials"),
    [
        (UNKNOWN_BATCH, {}, "--same-batch", 1),
        (BASE, {"until": 50.0}, "harder target", 1),
        (BASE, {"job": {"success": {}}, "until": 50.0}, "harder target", 1),
    ],
)
def test_a_comparison_without_an_answer_stops_after_its_first_trial(
    given: Figures, fields: dict[str, Any], words: str, trials: int
) -> None:
    started = []

    def run_trial(trial: Spec) -> Figures:
        started.append(trial)
        return given

    with pytest.raises(NoAnswerError, match=words):
        run_study("compare", run_trial, RIVAL, **fields)
    assert len(started) == trials


@pytest.mark.parametrize(
    ("rival", "recovery_s", "repeated_s"),
    [
        ({"checkpoint": {"every_steps": 1000, "every_seconds": None}}, 5, 500),
        ({"checkpoint": {"every_steps": 1000, "every_seconds": 60}}, 5, 30),
        ({"checkpoint": {"every_steps": None, "every_seconds": None}}, 5, 5005),
        ({"checkpoint": {"snapshot_every_steps": 4}, "resources": {"nodes": 2}}, 5, 2),
        ({"resources": {"nodes": 2}}, None, 5005),
    ],
)
def test_a_lost_node_costs_a_start_and_the_unsaved_steps(rival: dict[str, Any], recovery_s: float | None, repeated_s: float) -> None:
    job = compare(Figures(recovery_s=recovery_s), rival=rival)["jobs"][1]
    assert job["cost_of_failures"] == pytest.approx(job["expected_failures"] * (10 + repeated_s) * 0.01 * job["nodes"])
