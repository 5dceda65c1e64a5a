"""What the studies scaling, compare and preflight conclude from given trials. A node costs 0.01 per second, and starts in 10 s."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from keepstep.protocol.trial_facts import Probe
from orchestrator.core.spec import JobSpec
from orchestrator.core.studies.compare import reached
from orchestrator.core.studies.trials import Cluster, Point, Unusable
from tests.orchestrator.sets.made_trials import Figures, concluded, study


def scaled(figures: Callable[[int], Figures], **fields: Any) -> dict[str, Any]:
    found, ran = concluded(study("scaling", nodes=[1, 2, 4, 8], **fields), lambda trial: figures(trial.resources.nodes))
    return {**found, **found["data"], "ran": ran}


def test_scaling_projects_time_and_cost_and_recommends_the_last_efficient_size() -> None:
    found = scaled(lambda nodes: Figures(compute=1 / nodes, communication=0.03 * (nodes - 1)))
    assert [round(size["efficiency"], 2) for size in found["sizes"]] == [1, 0.94, 0.74, 0.37]
    assert (found["sizes"][2]["seconds"], found["sizes"][2]["cost"]) == pytest.approx((10 + 10_000 * 0.34, 3410 * 0.04))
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
    assert scaled(figures)["sizes"][-1]["cause"] == cause


@pytest.mark.parametrize(
    ("batch", "fields", "speedup", "words"),
    [(64, {}, 8, "grew with the nodes, from 64 to 512"), (0, {}, 8, "cannot see the global batch"), (0, {"batch": "fixed"}, 1, "You said")],
)
def test_scaling_says_what_it_knows_about_the_batch(batch: int, fields: dict[str, str], speedup: int, words: str) -> None:
    found = scaled(lambda nodes: Figures(batch=batch * nodes or None), **fields)
    assert (found["sizes"][-1]["speedup"], words in found["message"]) == (speedup, True)
    assert found["sizes"][-1]["steps"] == round(10_001 / speedup)


def test_the_full_run_pays_for_its_spare_nodes() -> None:
    found = scaled(lambda nodes: Figures(), job={"resources": {"nodes": 2, "spare_nodes": 1}})
    assert [size["cost"] / size["seconds"] for size in found["sizes"]] == pytest.approx([0.02, 0.03, 0.05, 0.09])


def test_a_size_that_fails_runs_once_and_is_named() -> None:
    found = scaled(lambda nodes: Figures(compute=1 / nodes, fails=nodes == 1))
    assert (len(found["ran"]), found["verdict"], found["recommended_nodes"]) == (10, "limited", 8)
    assert "With 1 node: a-1nodes1 ended as FAILED: out of memory" in found["message"]
    with pytest.raises(Unusable, match="out of memory"):
        scaled(lambda nodes: Figures(fails=nodes > 1))


def compared(a: Callable[[int], Figures], b: Callable[[int], Figures], **fields: Any) -> dict[str, Any]:
    """``a`` and ``b`` get the seed of the trial."""

    def figures(trial: JobSpec) -> Figures:
        assert trial.trial is not None
        return (b if trial.command == ("other",) else a)(trial.trial.seed)

    found, _ = concluded(study("compare", {"name": "b", "command": ["other"]}, **fields), figures)
    return {**found, **found["data"]}


@pytest.mark.parametrize(
    ("b", "fields", "winner", "words"),
    [
        (lambda seed: Figures(compute=0.5), {}, "b", "b costs least over the full run: 50.10 USD, against 100.10 USD for a."),
        (lambda seed: Figures(compute=0.97), {}, None, "within the noise"),
        (lambda seed: Figures(compute=(0.5, 0.6, 1.1)[seed]), {}, None, "within the noise"),
        (lambda seed: Figures(compute=0.5), {"repeats": 1}, "b", "the noise is unknown"),
        (lambda seed: Figures(compute=0.5), {"hours": [1, 2], "wage": 80}, "a", "180.10 USD, against 210.10 USD for b"),
        (lambda seed: Figures(compute=0.5, learns=180), {"until": 2.0}, "a", "a reaches loss 2 at the lowest cost"),
        (lambda seed: Figures(compute=0.5, learns=900), {"until": 2.0, "hours": [1, 1], "wage": 1}, "a", "b did not reach loss 2"),
        (lambda seed: Figures(compute=0.5), {"until": 0.1}, None, "No job reached loss 0.1"),
    ],
)
def test_compare(b: Callable[[int], Figures], fields: dict[str, Any], winner: str | None, words: str) -> None:
    found = compared(lambda seed: Figures(learns=60), b, **fields)
    assert (found["winner"], words in found["message"]) == (winner, True), found["message"]


def test_a_job_that_does_not_recover_pays_half_its_run_for_each_failure() -> None:
    a, b = compared(lambda seed: Figures(), lambda seed: Figures(recovery_s=None))["jobs"]
    assert a["cost_of_failures"] == pytest.approx(a["expected_failures"] * (5 + 10 + 1) * 0.01)
    assert b["cost_of_failures"] == pytest.approx(b["expected_failures"] * 10_010 / 2 * 0.01)


def test_the_failure_rate_moves_from_the_published_one_to_the_clusters_own() -> None:
    assert [round(1 / Cluster(*seen).failures_per_node_hour) for seen in ((0, 0), (999, 1e6))] == [3692, 1004]


def test_one_lucky_step_does_not_reach_the_target() -> None:
    losses = [3.0] * 10 + [0.0] + [3.0] * 10 + [1.0] * 10
    assert reached([Point(step, 0.0, loss) for step, loss in enumerate(losses)], "loss", 2.0) == 25
    assert reached([Point(100 * step, 0.0, accuracy) for step, accuracy in enumerate([0.1, None, 0.95])], "accuracy", 0.9) == 2
    assert reached([Point(100, 0.0, 2.1), Point(200, 0.0, 3.0)], "val_loss", 2.2) == 0


FAST = {"ranks": 2, "bus_bytes_per_second": 1e11, "latency_seconds": 1e-5, "files": 3, "walk_complete": True}


@pytest.mark.parametrize(
    ("figures", "probe", "job", "check", "verdict", "words"),
    [
        ({}, {}, {}, "bandwidth", "ok", "1 GB of gradients take 10 ms"),
        ({"communication": 1.0}, {"bus_bytes_per_second": 1e9}, {}, "bandwidth", "problem", "Use a faster network"),
        ({"communication": 1.0}, {}, {}, "bandwidth", "problem", "The bandwidth explains little"),
        ({"communication": None}, {"bus_bytes_per_second": None}, {}, "bandwidth", "unknown", "not measured"),
        ({}, {"latency_seconds": 0.06}, {}, "latency", "warning", "60 ms"),
        ({"data_wait": 1.0}, {}, {}, "data loading", "problem", "50 %"),
        ({"data_wait": None}, {}, {}, "data loading", "unknown", "keepstep.data.timed"),
        ({"data_wait": 1.0}, {"files": 10**6, "median_file_bytes": 5000}, {}, "small files", "problem", "1,000,000 files"),
        ({}, {"shared_memory_free_bytes": 10**9}, {}, "memory for snapshots", "problem", "up to 9 GB"),
        ({}, {}, {}, "checkpoint interval", "problem", "wrote no checkpoint"),
        ({}, {}, {"max_cost": 200}, "time and cost", "problem", "cost 200.20 USD"),
    ],
)
def test_preflight(figures: dict[str, Any], probe: dict[str, Any], job: dict[str, Any], check: str, verdict: str, words: str) -> None:
    given = Figures(**figures, probe=Probe(**FAST | probe))
    found, _ = concluded(study("preflight", job={"resources": {"nodes": 2}, **job}), lambda trial: given)
    [row] = [row for row in found["tables"][0]["rows"] if row[0] == check]
    assert (row[1], words in " ".join(row)) == (verdict, True), row


@pytest.mark.parametrize(
    ("wait", "bandwidth", "named"),
    [(0.0, 1e11, "compute"), (0.2, 1e11, "compute"), (0.2, 5e9, "communication"), (2.0, 1e11, "communication")],
)
def test_preflight_tells_uneven_computing_from_a_slow_network(wait: float, bandwidth: float, named: str) -> None:
    given = Figures(communication=wait, probe=Probe(**FAST | {"bus_bytes_per_second": bandwidth}))
    assert concluded(study("preflight", job={"resources": {"nodes": 2}}), lambda trial: given)[0]["data"]["bottleneck"] == named
