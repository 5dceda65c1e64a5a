"""Whatever a rank writes, its agent and its coordinator go on, and pass on only valid values."""

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from keepstep.protocol import messages
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import NOTE_REASONS, read_notes
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import _AT_METRICS_SEQUENCE, _AT_RING, _AT_TIMES, StatusPage
from keepstep.run.errors import read_error
from tests.fuzz.mutations import input_counts, mutate_bytes, mutate_json, seeded
from tests.workers import make
from workers.agent.ranks.launcher_client import read_report
from workers.agent.ranks.rank_reports import StepTimeWindow
from workers.agent.ranks.watched_rank import WatchedRank
from workers.contract.messages import GroupReport
from workers.coordinator.decision_loop import CoordinatorCore
from workers.policy.model.states import Training

METRICS = [{"loss": 0.5, "lr": 0.001}, {"loss": 2}]


def assert_storable(adapter: TypeAdapter[Any], value: object) -> None:
    assert b"\\u0000" not in adapter.dump_json(value, warnings="error").replace(b"\\\\", b"")


def write_status_page(path: Path) -> bytes:
    page = StatusPage.create(path, make.GENERATION, 1)
    page.attach()
    page.restored(0)
    page.phase(RankPhase.STEP)
    for step in (1, 2, 3):
        page.times(step, [step - 1, step, 0.1, 0.1, 0.1, 0.1, 0.1])
        page.finish_step(step, make.NOW - 4 + step)
    page.metrics(*METRICS)
    return path.read_bytes()


@input_counts
def test_status_pages(tmp_path: Path, count: int) -> None:
    path, reports = NodeFiles(tmp_path).status_page(0), TypeAdapter(GroupReport)
    honest = write_status_page(path)
    group, order, ranks = make.group(Training(make.NOW - 10)), make.order(), [make.rank(0, pid=None), make.rank(1)]
    for seed in range(count):
        with seeded(seed) as rng, open(path, "r+b", buffering=0) as file:
            start = rng.choice([0, _AT_RING, _AT_TIMES + 128, _AT_METRICS_SEQUENCE])  # most of a page is empty
            piece = mutate_bytes(honest[start : start + 160], rng)
            if rng.random() < 0.3:
                text = mutate_json(METRICS, rng)
                start, piece = _AT_METRICS_SEQUENCE + 8, len(text).to_bytes(8, "little") + text
            file.write((honest[:start] + piece + honest[start + len(piece) :])[: len(honest)])
            rank = WatchedRank(ranks[0], order, StepTimeWindow(), tmp_path, [])
            rank.read_status_page()
            try:
                metrics = StatusPage.open(path).read().metrics
            except ValueError:
                metrics = {}
            seen = make.observe(replace(make.status(0, rank.report), metrics=metrics), make.status(1, ranks[1]))
            coordinator = CoordinatorCore(group.spec, 1, make.NOW)
            coordinator.group, coordinator.term = group, 1
            coordinator.decide(seen, make.NOW)
            assert_storable(reports, coordinator.report(seen, make.NOW))


@input_counts
def test_notes(tmp_path: Path, count: int) -> None:
    path, adapter = NodeFiles(tmp_path).note("ColdStart", "1"), TypeAdapter(tuple[int, str, str])
    for seed in range(count):
        with seeded(seed) as rng:
            path.unlink(missing_ok=True)
            path.write_bytes(mutate_json([0, rng.choice(["ColdStart", "ColdStart", "Preempting"]), "a text"], rng))
            (note,) = read_notes(tmp_path, ()).values()
            assert note[1] in NOTE_REASONS
            assert abs(note[0]) < 2**63
            assert_storable(adapter, note)


@input_counts
def test_error_reports(tmp_path: Path, count: int) -> None:
    path, honest = NodeFiles(tmp_path).error(0), make.error("ValueError", "bad")
    adapter = TypeAdapter(type(honest) | None)
    for seed in range(count):
        with seeded(seed) as rng:
            path.unlink(missing_ok=True)
            path.write_bytes(mutate_json(asdict(honest), rng))
            assert_storable(adapter, read_error(path))


@input_counts
def test_launcher_messages(count: int) -> None:
    honest = [
        messages.Ready(None, "cold", False, {"a": "b"}),
        messages.Forked(0, 0, 9),
        messages.Exited(0, 9, 1.0, -9),
        messages.Killed(0, [9]),
    ]
    adapters = {kind: TypeAdapter(kind) for kind in messages.LauncherReport.__subclasses__()}
    for seed in range(count):
        with seeded(seed) as rng:
            report = read_report(mutate_json(json.loads(messages.encode_message(rng.choice(honest))), rng))
            assert_storable(adapters[type(report)], report)
