"""Whose GPU it is, and what its history keeps."""

from dataclasses import replace
from itertools import pairwise

import pytest

from orchestrator.jobs.model.entities import ClusterView
from orchestrator.nodes.rules.gpu_use import SAMPLE_S, GpuReading, assign_jobs, history_slot, is_gap, sample_gpus
from tests.orchestrator.make import NOW, attempt, node
from workers.contract.health import GpuUsage, Usage
from workers.contract.messages import RankReport, RankState


@pytest.mark.parametrize(
    ("held", "offered", "names", "expected"),
    [
        pytest.param(2, 4, ("1", "3"), [1, 3], id="numbers"),
        pytest.param(1, 4, ("GPU-2a",), [2], id="the start of a UUID"),
        pytest.param(4, 4, (), [0, 1, 2, 3], id="the whole machine needs no names"),
        pytest.param(2, 2, (), [], id="a part of the machine needs names"),
        pytest.param(2, 5, ("1", "3"), [], id="a GPU has disappeared"),
    ],
)
def test_gpus_are_attributed_to_a_job_only_if_they_can_be_identified(
    held: int, offered: int, names: tuple[str, ...], expected: list[int]
) -> None:
    rank = RankReport(0, 0, "n1", 0, 0, 1, RankState.LAUNCHED, node_gpus=names)
    running = replace(attempt(ranks=(rank,)), gpus_per_node=held)
    world = ClusterView((), {running.job_id: running}, {}, (node("n1", gpus=offered),))
    usage = Usage(gpus=tuple(GpuUsage(index, uuid=f"GPU-{index}abc") for index in range(4)))
    assert [gpu.index for gpu in assign_jobs({"n1": usage}, world)["n1"].gpus if gpu.job_id] == expected


@pytest.mark.parametrize("count", [30, 1000, 100_000])
def test_a_history_stays_small_and_covers_the_whole_run(count: int) -> None:
    times = [NOW + SAMPLE_S * tick for tick in range(1, count)]
    kept = sorted({history_slot(at): at for at in times}.values())
    assert len(kept) <= 408
    assert kept[-24:] == times[-24:]
    assert kept[0] - times[0] <= (times[-1] - times[0]) / 24
    assert not any(is_gap(earlier, later, kept[-1]) for earlier, later in pairwise(kept))
    assert is_gap(kept[-10], kept[-1], kept[-1])


def test_a_sample_of_many_gpus_keeps_the_worst_of_each_node() -> None:
    gpus = [GpuUsage(index, None, 90 + index, 50 + index, 70 - index) for index in range(8)]
    sample = sample_gpus(dict.fromkeys("abcdefghi", gpus), NOW)
    assert sample.gpus == tuple(GpuReading(name, None, use=90, memory=57, temperature=70) for name in "abcdefghi")
