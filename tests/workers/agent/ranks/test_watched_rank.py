"""An agent notices progress and all that is urgent at its next look."""

import math
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.report import RankPhase
from keepstep.protocol.status_page import StatusPage
from tests.workers.make import GENERATION, order, silent
from workers.agent.ranks.rank_reports import StepTimeWindow, urgent_fields
from workers.agent.ranks.watched_rank import WatchedRank


@pytest.fixture
def page(tmp_path: Path) -> StatusPage:
    return StatusPage.create(NodeFiles(tmp_path).status_page(0), GENERATION, 1)


def train(page: StatusPage, step: int) -> None:
    page.progress()
    page.mark_weights(step, is_ruined=False)
    page.metrics({"loss": 1 / step})
    page.finish_step(step, time.time())


def watch(shm: Path, await_step: int = 1) -> WatchedRank:
    rank = WatchedRank(silent(0, pid=None), order(await_step=await_step), StepTimeWindow(), shm, [])
    rank.read_status_page()
    return rank


@pytest.mark.parametrize("is_counted", [False, True])
def test_a_step_is_a_sign_of_life_once(tmp_path: Path, page: StatusPage, is_counted: bool) -> None:
    if is_counted:
        page = StatusPage.create(NodeFiles(tmp_path).counted_steps(0), GENERATION, 1)
    else:
        page.attach()
    train(page, 1)
    rank = watch(tmp_path)
    rank.liveness.reported_at = 0.0
    rank.read_status_page()
    assert rank.liveness.reported_at == 0.0
    train(page, 2)
    rank.read_status_page()
    assert rank.liveness.batches == (0 if is_counted else 2)
    assert (shown_at := rank.liveness.reported_at) > 0.0
    rank.read_status_page()
    assert (rank.report.step, rank.liveness.reported_at) == (2, shown_at)  # or a hang would be noticed later


URGENT: dict[str, Callable[[StatusPage, NodeFiles], object]] = {
    "exception": lambda page, _: page.failed(),
    "pause": lambda page, _: page.phase(RankPhase.PAUSED),
    "restore": lambda page, _: page.restored(1),
    "no more reports": lambda page, _: page.detach(),
    "NaN weights": lambda page, _: page.mark_weights(2, is_ruined=True),
    "NaN metric": lambda page, _: page.metrics({"norm": math.nan}, {"norm": 2}),
    "protection": lambda _, files: files.protection(0).write_text('{"level": "none", "reason": "it saves nothing"}'),
}


@pytest.mark.parametrize("change", URGENT)
def test_an_urgent_change_shows_at_the_next_read_of_the_status_page(tmp_path: Path, page: StatusPage, change: str) -> None:
    page.attach()
    train(page, 1)
    rank = watch(tmp_path)
    before = urgent_fields(rank.report)
    URGENT[change](page, NodeFiles(tmp_path))
    rank.read_status_page()
    assert urgent_fields(rank.report) != before


def test_the_first_new_step_is_noticed(tmp_path: Path, page: StatusPage) -> None:
    page.attach()
    train(page, 1)
    rank = watch(tmp_path, await_step=2)
    assert rank.report.new_step_at is None
    train(page, 2)
    rank.read_status_page()
    assert rank.report.new_step_at is not None
