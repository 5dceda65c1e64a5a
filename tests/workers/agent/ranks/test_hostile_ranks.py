"""Real ranks that write what KeepStep never would."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from keepstep.protocol.notes import leave_note, read_notes
from keepstep.protocol.reasons import EventReason
from tests.workers.local_ranks import LocalRanks, ranked

PRELUDE = """
import os, pathlib, time
from keepstep.protocol.notes import leave_note
from keepstep.protocol.status_page import StatusPage
shm = pathlib.Path("../shm")
"""


def run_rank(home: Path, script: str, once_watched: Callable[[], None] = lambda: None) -> LocalRanks:
    async def run() -> LocalRanks:
        async with ranked(home, PRELUDE + script) as node:
            await node.until(lambda: node.ranks.reports()[0].phase)
            once_watched()
            (node.work / "watched").touch()
            assert [rank.exit_code for rank in await node.all_ended()] == [0]
            return node

    return asyncio.run(run())


@pytest.mark.slow
def test_a_text_among_the_metrics_is_left_out_and_reported(tmp_path: Path) -> None:
    node = run_rank(tmp_path, 'StatusPage.open(shm / "board-0").metrics({"loss": "x", "lr": 1e-30})')
    assert node.ranks.metrics() == {"lr": 1e-30}
    assert [reason for _, reason, text in node.context.notes if "a metric is not a number" in text] == ["Notice"]


@pytest.mark.slow
def test_a_rank_gives_only_its_own_reasons_and_short_texts(tmp_path: Path) -> None:
    script = 'for reason in ("Preempting", "Requested", "ResumeDiffers", "StateChanged"): leave_note(shm, 0, reason, "", "x" * 200_000)'
    found = run_rank(tmp_path, script).context.notes
    assert [reason for _, reason, text in found if "xxx" in text] == ["StateChanged"]
    assert sum("may not give its reason" in text for _, _, text in found) == 3
    longest = max((text for _, _, text in found), key=len)
    assert (len(longest), longest[0], longest[-1]) == (4002, '"', '"')


@pytest.mark.slow
def test_pipes_and_a_truncated_status_page_do_not_stop_the_agent(tmp_path: Path) -> None:
    script = """
os.mkfifo(shm / "note-ColdStart-1")
os.mkfifo(shm / "error-0.json")
while not os.path.exists("watched"): time.sleep(0.01)
"""
    # The test truncates it between two reads of the agent. During one, SIGBUS would end this process.
    node = run_rank(tmp_path, script, once_watched=lambda: os.truncate(tmp_path / "shm/board-0", 8192))
    texts = " ".join(text for _, _, text in node.context.notes)
    assert "it cannot be read" in texts
    assert "its status page was truncated" in texts


def test_a_flood_of_notes_ends_and_leaves_room_for_other_reasons(tmp_path: Path) -> None:
    for key in range(300):
        leave_note(tmp_path, 0, EventReason.STAGE_STARTED, str(key), "again")
    known = read_notes(tmp_path, ())
    assert [reason for _, reason, _ in known.values()] == ["StageStarted"] * 200 + ["Notice"]
    leave_note(tmp_path, 0, EventReason.STATE_NOT_SAVED, "", "ema")
    assert list(read_notes(tmp_path, known).values()) == [(0, "StateNotSaved", "ema")]
