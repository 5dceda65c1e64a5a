"""A control plane to test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from orchestrator.jobs.store.sql_store import SqlStore
from tests.orchestrator.control_plane import Place


@pytest.fixture
def place(sqlite_store: SqlStore, tmp_path: Path) -> Iterator[Place]:
    made = Place(sqlite_store, tmp_path / "jobs")
    yield made
    made.loop.stop()
