"""What the studies scaling and preflight conclude from given trials. A node or GPU costs 0.01 per second, and starts in 10 s."""

from collections.abc import Callable
from typing import Any

import pytest

from keepstep.protocol.trial_facts import PreflightProbe
from keepstep.studies.study import CurvePoint, NoAnswerError, Target
from tests.keepstep.studies.made_trials import Figures, run_study


def run_scaling_study(figures: Callable[[int], Figures], **fields: Any) -> dict[str, Any]:
    found, ran = run_study("scaling", lambda spec: figures(spec["resources"]["nodes"]), nodes=[1, 2, 4, 8], **fields)
    return {**vars(found), **found.data, "ran": ran}


def test_scaling_projects_time_and_cost_and_recommends_the_last_efficient_size() -> None:
    found = run_scaling_study(lambda nodes: Figures(compute=1 / nodes, communication=0.03 * (nodes - 1)))
    assert [round(size["efficiency"], 2) for size in found["sizes"]] == [1, 0.94, 0.74, 0.37]
    assert (found["sizes"][2]["seconds"], found["sizes"][2]["cost"]) == pytest.approx((10 + 10_000 * 0.34, 3410 * 0.04), rel=1e-4)
    assert (found["recommended_nodes"], found["verdict"], found["batch"]) == (4, "limited", "fixed")
    assert "With 8 nodes, the efficiency falls to 37 %. The cause is communication, which takes 63 %" in found["message"]


@pytest.mark.parametrize(
    ("figures", "cause"),
    [
        (lambda nodes: Figures(compute=1 / nodes, data_wait=1.0), "data"),
        (lambda nodes: Figures(compute=1.0, communication=0.01), "compute"),
        (lambda nodes: Figures(compute=1.0, communication=None), "unknown"),
    ],
)
def test_scaling_names_only_a_cause_that_it_has_measured(figures: Callable[[int], Figures], cause: str) -> None:
    assert run_scaling_study(figures)["sizes"][-1]["cause"] == cause


@pytest.mark.parametrize(
    ("batch", "fields", "speedup", "words"),
    [(64, {}, 8, "grew with the nodes, from 64 to 512"), (0, {}, 8, "cannot see the global batch"), (0, {"batch": "fixed"}, 1, "You said")],
)
def test_scaling_says_what_it_knows_about_the_batch(batch: int, fields: dict[str, str], speedup: int, words: str) -> None:
    found = run_scaling_study(lambda nodes: Figures(batch=batch * nodes or None), **fields)
    assert (found["sizes"][-1]["speedup"], words in found["message"]) == (speedup, True)
    assert found["sizes"][-1]["steps"] == round(10_001 / speedup)


def test_the_full_run_pays_for_its_spare_nodes() -> None:
    found = run_scaling_study(lambda nodes: Figures(), job={"resources": {"nodes": 2, "spare_nodes": 1}})
    assert [size["cost"] / size["seconds"] for size in found["sizes"]] == pytest.approx([0.02, 0.03, 0.05, 0.09])


def test_a_size_that_fails_runs_once_and_is_named() -> None:
    found = run_scaling_study(lambda nodes: Figures(compute=1 / nodes, fails=nodes == 1))
    assert (len(found["ran"]), found["verdict"], found["recommended_nodes"]) == (10, "limited", 8)
    assert "With 1 node: a-scaling-1nodes1 ended as FAILED: out of memory" in found["message"]
    with pytest.raises(NoAnswerError, match="out of memory"):
        run_scaling_study(lambda nodes: Figures(fails=nodes > 1))


@pytest.mark.parametrize(("kind", "fields"), [("scaling", {"nodes": [1, 2]}), ("preflight", {})])
def test_no_study_invents_a_length(kind: str, fields: dict[str, Any]) -> None:
    found, _ = run_study(kind, lambda spec: Figures(), job={"success": {}}, **fields)
    figures = found.data["sizes"][0] if kind == "scaling" else found.data
    assert (figures["steps"], figures["seconds"], figures["cost"]) == (None, None, None)
    assert "--total-steps" in " ".join([found.message, *found.notes])


def test_all_studies_give_one_job_the_same_cost() -> None:
    scaling = run_study("scaling", lambda spec: Figures(), nodes=[1, 2])[0].data
    compare = run_study("compare", lambda spec: Figures(), {"name": "b"})[0].data
    preflight = run_study("preflight", lambda spec: Figures())[0].data
    assert scaling["sizes"][0]["cost"] == compare["jobs"][0]["total_cost"] == preflight["cost"]


@pytest.mark.parametrize(
    ("target", "values", "gap", "step"),
    [
        pytest.param(Target("loss", 2.0), [3.0] * 10 + [0.0] + [3.0] * 10 + [1.0] * 10, 1, 25, id="one lucky step is not enough"),
        pytest.param(Target("accuracy", 0.9), [0.1, None, 0.95], 100, 200, id="another metric may rise"),
        pytest.param(Target("val_loss", 2.2), [2.1, 3.0], 100, 0, id="a loss must fall"),
    ],
)
def test_the_step_at_which_a_target_is_reached(target: Target, values: list[float | None], gap: int, step: int) -> None:
    assert target.find_window([CurvePoint(gap * index, 0.0, value) for index, value in enumerate(values)])[-1].step == step


HEALTHY_PROBE = {"ranks": 2, "nodes": 2, "bus_bytes_per_second": 1e11, "latency_seconds": 1e-5, "files": 3, "walk_complete": True}


@pytest.mark.parametrize(
    ("figures", "probe", "job", "check", "verdict", "words"),
    [
        ({}, {}, {}, "bandwidth", "ok", "1 GB of gradients take 10 ms"),
        ({"communication": 1.0}, {"bus_bytes_per_second": 1e9}, {}, "bandwidth", "problem", "Use a faster network"),
        ({"communication": 1.0}, {}, {}, "bandwidth", "ok", "Nothing to do"),
        ({"communication": 1.0}, {}, {}, "waiting for ranks", "problem", "49 %"),
        ({"communication": None}, {"bus_bytes_per_second": None}, {}, "bandwidth", "unknown", "not measured"),
        ({}, {"latency_seconds": 0.06}, {}, "latency", "warning", "60 ms"),
        ({"data_wait": 1.0}, {}, {}, "data loading", "problem", "50 %"),
        ({"data_wait": None}, {}, {}, "data loading", "unknown", "keepstep.data.timed"),
        ({"data_wait": 1.0}, {"files": 10**6, "median_file_bytes": 5000}, {}, "small files", "problem", "1,000,000 files"),
        ({}, {"shared_memory_free_bytes": 10**9}, {}, "memory for snapshots", "problem", "Enlarge /dev/shm"),
        ({}, {}, {}, "checkpoint interval", "problem", "wrote no checkpoint"),
        ({"verdict": "unverified"}, {}, {}, "resume", "problem", "unverified"),
        ({"events": ("NoMixedPrecision",)}, {}, {}, "mixed precision", "ok", "found no mixed precision"),
        ({}, {}, {"max_cost": 200}, "time and cost", "problem", "cost 200.20 USD"),
    ],
)
def test_each_check_of_preflight_gives_its_verdict(
    figures: dict[str, Any], probe: dict[str, Any], job: dict[str, Any], check: str, verdict: str, words: str
) -> None:
    given = Figures(**figures, probe=PreflightProbe(**HEALTHY_PROBE | probe))
    found, _ = run_study("preflight", lambda spec: given, job={"resources": {"nodes": 2}, **job})
    [row] = [row for row in found.tables[0].rows if row[0] == check]
    assert (row[1], words in " ".join(row)) == (verdict, True), row


@pytest.mark.parametrize(
    ("nodes", "every_steps", "needed"),
    [(1, "auto", "6.6 GB"), (2, "auto", "9.9 GB"), (1, 10, "9.9 GB"), (2, 10, "16.5 GB"), (3, 10, "13.2 GB")],
)
def test_preflight_counts_the_snapshots_and_parity_of_a_3_gb_state(nodes: int, every_steps: int | str, needed: str) -> None:
    given = Figures(probe=PreflightProbe(nodes=nodes, shared_memory_free_bytes=10**11))
    job = {"resources": {"nodes": nodes}, "checkpoint": {"snapshot_every_steps": every_steps}}
    found, _ = run_study("preflight", lambda spec: given, job=job)
    [row] = [row for row in found.tables[0].rows if row[0] == "memory for snapshots"]
    assert f"up to {needed} " in " ".join(row)


@pytest.mark.parametrize(
    ("max_cost", "verdict", "answer", "advice"),
    [
        (None, "ready", "Yes,", "Set `max_cost: 160`"),
        (110, "warning", "Yes,", "Raise max_cost from 110 to 160."),
        (95, "problem", "No,", "Raise max_cost from 95 to 160."),
    ],
)
def test_preflight_answers_with_a_range_and_a_limit(max_cost: int | None, verdict: str, answer: str, advice: str) -> None:
    step_s = {"a-preflight-speed2": 0.9, "a-preflight-speed3": 1.2}
    found, _ = run_study("preflight", lambda spec: Figures(step_s.get(spec["name"], 1.0), saves=True), job={"max_cost": max_cost})
    assert (found.verdict, found.message.split()[0]) == (verdict, answer)
    assert "cost 100.10 USD (90.10 to 120.10) on 1 node with 1 CPU, at 36.00 USD per hour" in found.message
    assert advice in found.message
