"""GPU types and same_label hold while a running job changes its nodes. ``check_labels`` watches each turn."""

import logging
from typing import Any

import pytest

from tests.simulation.driver import Run
from tests.simulation.scenarios import (
    active_node_ids,
    held_nodes,
    job,
    start_training,
    wait_for_recovery,
    wait_until,
)
from tests.simulation.scenarios import run as run  # a fixture

ONE_TYPE, ONE_RACK, MIXED = {"gpus_per_node": 1}, {"same_label": "rack"}, {"gpus_per_node": 1, "gpu_type": ["H100", "A100"]}


def set_gpu_types(run: Run, *types: str) -> None:
    """Each type has a rack of its own."""
    run.cluster.labels = {node: {"gpu_type": kind, "rack": f"of {kind}"} for node, kind in zip(run.cluster.node_ids, types, strict=True)}


@pytest.mark.parametrize("asked", [ONE_TYPE, ONE_RACK, MIXED])
@pytest.mark.parametrize("trouble", ["down", "draining"])
def test_a_replacement_is_like_the_other_nodes(run: Run, asked: dict[str, Any], trouble: str) -> None:
    set_gpu_types(run, "H100", "H100", "A100", "H100")
    start_training(run, nodes=2, **asked)
    getattr(run.cluster, trouble).add("node1")
    wait_for_recovery(run)
    assert active_node_ids(run) == ["node0", "node3"]


def test_a_job_that_lists_both_types_takes_the_other_one_if_it_must(run: Run) -> None:
    set_gpu_types(run, "H100", "H100", "T4", "A100")
    start_training(run, nodes=2, **MIXED)
    run.cluster.down.add("node1")
    wait_for_recovery(run)
    assert active_node_ids(run) == ["node0", "node3"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("asked", [ONE_TYPE, ONE_RACK])
def test_a_job_shrinks_beside_other_nodes_and_grows_back_on_its_own_kind(run: Run, asked: dict[str, Any]) -> None:
    set_gpu_types(run, "H100", "H100", "A100", "A100")
    start_training(run, "elastic", nodes=2, min_nodes=1, **asked)
    run.cluster.draining = {"node1"}
    wait_for_recovery(run)
    assert active_node_ids(run) == ["node0"]
    run.cluster.draining = set()
    wait_until(run, lambda: active_node_ids(run) == ["node0", "node1"])


@pytest.mark.exhaustive
def test_a_spare_is_not_recalled_for_a_job_that_cannot_use_it(run: Run) -> None:
    set_gpu_types(run, "A100", "A100", "H100", "H100")
    start_training(run, nodes=1, spare_nodes=1, **ONE_TYPE)
    start_training(run, nodes=2, **ONE_TYPE)
    run.cluster.down = {"node3"}
    wait_until(run, lambda: job(run, 1).state == "PENDING", 1200)
    assert run.store.attempts(run.jobs[0])[0].nodes_added == 1
    assert held_nodes(run) == ["node0", "node1"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("seed", "asked"), [(2, ONE_TYPE), (5, ONE_RACK), (8, MIXED | ONE_RACK)])
def test_labels_hold_in_a_storm(seed: int, asked: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    run = Run(seed, nodes=7)
    set_gpu_types(run, "H100", "A100", "H100", "A100", "H100", "A100", "H100")
    run.storm_resources = asked
    run.run_random_faults()
