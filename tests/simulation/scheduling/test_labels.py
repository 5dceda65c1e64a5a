"""GPU types and same_label hold while a running job changes its nodes. ``check_labels`` watches each turn."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from orchestrator.core.model.node_labels import NodeSelector
from tests.simulation.checks import Violation
from tests.simulation.driver import Run
from tests.simulation.group import SimGroup
from tests.simulation.scenarios import run as run  # a fixture
from tests.simulation.scenarios import training, trains_again, until

ONE_TYPE, ONE_RACK, MIXED = {"gpus_per_node": 1}, {"same_label": "rack"}, {"gpus_per_node": 1, "gpu_type": ["H100", "A100"]}


def label(run: Run, *types: str) -> None:
    """Each type has a rack of its own."""
    run.cluster.labels = {node: {"gpu_type": kind, "rack": f"of {kind}"} for node, kind in zip(run.cluster.node_ids, types, strict=True)}


def lineup(group: SimGroup) -> list[str]:
    return sorted(place.node_id for place in group.group.spec.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("asked", [ONE_TYPE, ONE_RACK, MIXED])
@pytest.mark.parametrize("trouble", ["down", "draining"])
def test_a_replacement_is_like_the_other_nodes(run: Run, asked: dict[str, Any], trouble: str) -> None:
    label(run, "H100", "H100", "A100", "H100")
    group = training(run, nodes=2, **asked)
    getattr(run.cluster, trouble).add("node1")
    trains_again(run, group)
    assert lineup(group) == ["node0", "node3"]


def test_a_job_that_lists_both_types_takes_the_other_one_if_it_must(run: Run) -> None:
    label(run, "H100", "H100", "T4", "A100")
    group = training(run, nodes=2, **MIXED)
    run.cluster.down.add("node1")
    trains_again(run, group)
    assert lineup(group) == ["node0", "node3"]


@pytest.mark.slow
@pytest.mark.parametrize("asked", [ONE_TYPE, ONE_RACK])
def test_a_job_shrinks_beside_other_nodes_and_grows_back_on_its_own_kind(run: Run, asked: dict[str, Any]) -> None:
    label(run, "H100", "H100", "A100", "A100")
    group = training(run, "elastic", nodes=2, min_nodes=1, **asked)
    run.cluster.draining = {"node1"}
    trains_again(run, group)
    assert lineup(group) == ["node0"]
    run.cluster.draining = set()
    until(run, lambda: lineup(group) == ["node0", "node1"])


@pytest.mark.slow
def test_a_spare_is_not_recalled_for_a_job_that_cannot_use_it(run: Run) -> None:
    label(run, "A100", "A100", "H100", "H100")
    owner, group = training(run, nodes=1, spare_nodes=1, **ONE_TYPE), training(run, nodes=2, **ONE_TYPE)
    run.cluster.down = {"node3"}
    until(run, lambda: group.group.result.outcome)
    assert run.store.attempts(owner.key[0])[0].nodes_added == 1
    assert owner.group.membership.spares


def test_the_checker_finds_a_spare_of_another_type(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeSelector, "agreeing_with", lambda self, held: self)
    label(run, "H100", "A100", "T4", "L4")
    with pytest.raises(Violation, match="one GPU type at a time"):
        training(run, nodes=1, spare_nodes=1, **ONE_TYPE)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "asked"), [(2, ONE_TYPE), (5, ONE_RACK), (8, MIXED | ONE_RACK)])
def test_labels_hold_in_a_storm(seed: int, asked: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    run = Run(seed, nodes=7)
    label(run, "H100", "A100", "H100", "A100", "H100", "A100", "H100")
    run.storm_resources = asked
    run.whole()
