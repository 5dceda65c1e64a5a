"""Searching logs through the REST API and the client."""

from __future__ import annotations

from typing import Any

import pytest

import keepstep
from orchestrator.adapters.storage import log_search
from tests.api.conftest import Running
from tests.api.job_logs import Logs


def search(logs: Logs, text: str, **options: Any) -> tuple[list[str], bool]:
    with keepstep.Client() as client:
        found = client.search_logs(logs.id, text, **options)
    return [line["text"] for line in found["lines"]], found["complete"]


def test_a_search_covers_all_attempts_and_can_be_narrowed(server: Running) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"Error one\nfine\n")
    logs.write(b"error hidden\rdone, all of it\nERROR \xff two", rank=1, generation=1, attempt=2)
    assert search(logs, "error") == (["ERROR \ufffd two", "Error one"], True)
    assert search(logs, "error", rank=0) == search(logs, "error", generation=0) == (["Error one"], True)
    assert search(logs, "error", limit=1) == (["ERROR \ufffd two"], False)
    assert search(logs, ".*") == ([], True)


def test_lines_stay_whole_across_blocks_and_rotated_parts(server: Running) -> None:
    logs, lines = Logs(server), [f"{number} {'é' * number}" for number in range(900)]
    data = "\n".join(lines).encode()
    older = logs.write(data[:300_001])
    older.rename(f"{older}.1")
    logs.write(data[300_001:])
    assert search(logs, "", limit=1000) == (lines[::-1], True)


def test_found_lines_have_their_times(server: Running) -> None:
    logs = Logs(server)
    logs.write(b"needle without\n")
    logs.write(b"\xff needle\n", at=1)
    logs.write(b"hay\n" * 100_000, at=2)
    logs.write(b"needle\n", at=3)
    with keepstep.Client() as client:
        found = client.search_logs(logs.id, "needle")["lines"]
    assert [line["at"] for line in found] == ["1970-01-01T00:00:03.000Z", "1970-01-01T00:00:01.000Z", None]


def test_a_flood_ends_the_search_but_hides_no_other_rank(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_search, "MAX_BYTES", 1024**2)
    logs = Logs(server, ranks=2)
    logs.write(b"old needle\n" + b"x" * 2 * 1024**2)
    logs.write(b"a" * 5000 + b"needle" + b"b" * 5000 + b"\n", rank=1)
    assert search(logs, "needle") == ([f"…{'a' * 500}needle{'b' * 494}…"], False)
