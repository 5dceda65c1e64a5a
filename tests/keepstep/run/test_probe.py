"""The probe measures real nodes, and studies read its line and the facts of a trial from any log."""

import json
import os
from dataclasses import fields
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from keepstep.frameworks.base import PreparedAllReduce
from keepstep.protocol.trial_facts import (
    FACTS_MARK,
    PROBE_MARK,
    PreflightProbe,
    TrialFacts,
    combine_probes,
    format_log_line,
    read_facts,
    read_probe,
)
from keepstep.run.probe import measure_files, measure_network
from keepstep.system.resource_limits import free_bytes
from tests.keepstep.warm import WarmLauncher
from tests.machine_speed import limit_cpu_time


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("framework", "ranks"),
    [("pytorch", 2), ("plain", 1), ("plain", 3), ("jax", 2), ("tensorflow", 2)],
)
def test_the_probe_measures_files_memory_and_network_in_each_framework(
    request: pytest.FixtureRequest, shm: Path, tmp_path: Path, framework: str, ranks: int
) -> None:
    (work := tmp_path / "work").mkdir()
    (work / "text").write_bytes(bytes(1000))
    variables = {"KEEPSTEP_STRATEGY": "multi_worker_mirrored"} if framework == "tensorflow" else {}
    if framework == "pytorch":
        warm = request.getfixturevalue("warm")
    else:
        request.addfinalizer((warm := WarmLauncher(tmp_path, framework=framework)).close)
    warm.run(shm, ranks, "run_probe.py", [0] * ranks, KEEPSTEP_FRAMEWORK=framework, CWD=str(work), **variables)
    probe = combine_probes({rank: warm.text(rank) for rank in range(ranks)}, nodes=1)
    assert (probe.ranks, probe.nodes, probe.files, probe.total_bytes) == (ranks, 1, 1, 1000)
    assert probe.shared_memory_free_bytes == pytest.approx(free_bytes(shm), rel=0.4)
    if framework == "plain":
        assert (probe.latency_seconds, probe.bus_bytes_per_second) == (None, None)
    else:
        assert (probe.latency_seconds or 0) > 0  # the next test checks the values, with a clock of its own
        assert (probe.bus_bytes_per_second or 0) > 0


def test_a_slow_link_gets_no_large_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    """Four ranks at 20 Mbit/s, whose other three report the same times."""
    exchanges_s: list[float] = []
    monkeypatch.setattr("keepstep.run.probe.perf_counter", lambda: sum(exchanges_s))

    def over_the_link(values: Any) -> PreparedAllReduce:
        return PreparedAllReduce(
            lambda: exchanges_s.append(0.02 + values.nbytes * 1.5 / 2.5e6), lambda _: np.tile(values[: len(values) // 4], 4)
        )

    assert measure_network(over_the_link, 0, 4) == pytest.approx((0.02, 2.5e6), rel=0.01)
    assert sum(exchanges_s) < 6


@pytest.mark.parametrize(("nodes", "least"), [(2, 5), (3, None)])
def test_the_least_free_memory_counts_if_all_nodes_report(nodes: int, least: int | None) -> None:
    free = {0: 7, 2: 5}
    logs = {key: format_log_line(PreflightProbe(nodes=1, files=key, shared_memory_free_bytes=value)) for key, value in free.items()}
    assert combine_probes(logs, nodes) == PreflightProbe(nodes=2, files=0, shared_memory_free_bytes=least)


def test_only_data_counts_and_each_file_once(tmp_path: Path) -> None:
    sizes = {"corpus/a.py": 10, "corpus/deep/b": 20, "work/c.npy": 400, "work/train.py": 1, "work/.git/d": 1, "work/env/pyvenv.cfg": 1}
    for name, size in (sizes | {"work/env/e": 1}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(bytes(size))
    (inputs := tmp_path / "work" / "inputs").mkdir()
    for name, target in {"data": tmp_path / "corpus", "circle": inputs, "dangling": tmp_path / "gone"}.items():
        (inputs / name).symlink_to(target)
    os.mkfifo(inputs / "pipe")
    probe = measure_files(tmp_path / "work")
    assert (probe.files, probe.total_bytes, probe.median_file_bytes, probe.walk_complete) == (3, 430, 20, True)
    assert probe.read_bytes_per_second == pytest.approx((probe.read_files_per_second or 0) * 430 / 3)
    assert measure_files(tmp_path / "work", walk_s=0) == PreflightProbe(files=0, total_bytes=0, walk_complete=False)


def test_the_last_whole_record_counts() -> None:
    facts, probe = TrialFacts(1, 2, 3), PreflightProbe(ranks=2, latency_seconds=0.5, files=0, walk_complete=True)
    log = (
        f"{format_log_line(TrialFacts(9))}50%|###{format_log_line(facts).strip()} "
        f"it/s\r{format_log_line(probe)}{format_log_line(facts)[:30]}{format_log_line(probe)[:30]}"
    )
    assert (read_facts(log), read_probe(log)) == (facts, probe)


@pytest.mark.parametrize("value", ["-1", "true", '"8"', "[8]", "{}", "NaN", "Infinity", "1e400", "1e-320", str(2**63), "9" * 100])
def test_implausible_values_are_unknown(value: str) -> None:
    def record(kind: Any) -> str:
        return "{" + ",".join(f"{json.dumps(field.name)}:{value}" for field in fields(kind) if field.name != "walk_complete") + "}"

    assert read_facts(FACTS_MARK + record(TrialFacts)) == TrialFacts()
    assert read_probe(PROBE_MARK + record(PreflightProbe)) == PreflightProbe()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("piece", "times"),
    [("", 1), ("[1]", 1), ("{", 1), ('{"a":', 100_000), ("{\0\ud800", 1), ('{"a":' + "[" * 1990 + "MARK", 2000), ("{MARK", 50_000)],
)
def test_a_hostile_log_is_read_quickly(piece: str, times: int) -> None:
    facts, probe = (mark + piece.replace("MARK", mark) * times for mark in (FACTS_MARK, PROBE_MARK))
    with limit_cpu_time(million_additions=200):
        assert (read_facts(facts), read_probe(probe)) == (TrialFacts(), None)
